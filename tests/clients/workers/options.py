"""Applies the option `--library` of the failover tests."""

from collections.abc import Mapping, Sequence

import pytest


def parametrize_libraries(metafunc: pytest.Metafunc, programs: Mapping[str, Sequence[str]], default: Sequence[str]) -> None:
    """Sets a test's argument `libraries` from `--library`, and marks the test as needing the programs of only those libraries."""
    libraries = list(dict.fromkeys(metafunc.config.option.library or default))
    if unknown := set(libraries) - set(programs):
        pytest.fail(f"expected --library to be one of {list(programs)}, found {min(unknown)}", pytrace=False)

    needs = [pytest.mark.needs(*programs[library]) for library in libraries]
    metafunc.parametrize("libraries", [pytest.param(libraries, marks=needs, id=pytest.HIDDEN_PARAM)])
