"""Test how the code of a received error is mapped to its class."""

from curve_storage import errors


def test_subclass_without_its_own_code_does_not_replace_the_class_of_that_code() -> None:
    class LocalError(errors.CurveError):
        pass

    class LocalNotFound(errors.NotFound):
        pass

    classes = errors.all_errors()
    assert classes[LocalError.code] is errors.Internal
    assert classes[LocalNotFound.code] is errors.NotFound
