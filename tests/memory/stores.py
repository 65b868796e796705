"""Keeps one filled store for consecutive cases, because filling a store takes longer than most cases."""

import shutil
from contextlib import ExitStack

import pytest

from harness.bounds import MIB
from harness.process import Lab

from .datasets import Dataset
from .store import Store, Topology


class Stores:
    def __init__(self, config: pytest.Config, directories: pytest.TempPathFactory) -> None:
        self._config = config
        self._directories = directories
        self._cleanup = ExitStack()
        self._store: Store | None = None

    def get(self, topology: Topology, dataset: Dataset) -> Store:
        if self._store is not None and (self._store.topology, self._store.dataset) == (topology, dataset):
            return self._store

        self.discard()
        options = self._config.option
        lab = Lab(options.bin_dir.resolve(), self._directories.mktemp(topology), self._cleanup)
        self._cleanup.callback(remove_data, lab)
        self._store = Store(lab, topology, dataset, kill=not options.no_kill, code_allowance=options.code_mib * MIB)
        return self._store

    def discard(self) -> None:
        self._store = None
        self._cleanup.close()


def remove_data(lab: Lab) -> None:
    """Keeps only the settings and the logs, because the data of many failed cases would fill the disk."""
    for path in lab.directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
