"""Checks the options of the failover tests."""

from collections.abc import Mapping, Sequence

import pytest


def parametrize_libraries(metafunc: pytest.Metafunc, programs: Mapping[str, Sequence[str]], default: Sequence[str]) -> None:
    """Sets a test's argument `libraries` from `--library`, and marks the test as needing the programs of only those libraries."""
    libraries = list(dict.fromkeys(metafunc.config.option.library or default))
    if unknown := set(libraries) - set(programs):
        pytest.fail(f"expected --library to be one of {list(programs)}, found {min(unknown)}", pytrace=False)

    needs = [pytest.mark.needs(*programs[library]) for library in libraries]
    metafunc.parametrize("libraries", [pytest.param(libraries, marks=needs, id=pytest.HIDDEN_PARAM)])


def positive_option(config: pytest.Config, name: str, default: int = 1) -> int:
    value: int | None = config.getoption(name)
    if value is not None and value < 1:
        pytest.fail(f"expected a positive {name}, found {value}", pytrace=False)
    return value or default
