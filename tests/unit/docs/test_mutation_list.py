"""The table in docs/development/mutations.md matches the mutations that the simulations define."""


def test_documented_mutations_match_the_registry() -> None:
    from tests.simulation.mutations.__main__ import PAGE, render

    assert PAGE.read_text() == render(), "run `make docs`"
