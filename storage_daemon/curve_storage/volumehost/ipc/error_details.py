"""The form in which a data process or a helper process passes an error to the volume host."""

import msgspec

from curve_storage.errors import CurveError, Internal, all_errors


class ErrorDetails(msgspec.Struct, frozen=True):
    """The code and the text of a `CurveError`."""

    code: str = ""
    what: str = "failed"
    where: str = ""
    todo: str = ""

    @classmethod
    def of(cls, error: CurveError) -> ErrorDetails:
        return cls(code=error.code, what=error.what, where=error.where, todo=error.todo)

    def to_error(self) -> CurveError:
        """Return the error. It is `Internal` if this version does not know its code."""
        return all_errors().get(self.code, Internal)(self.what, where=self.where, todo=self.todo)
