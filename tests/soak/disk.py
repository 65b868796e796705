"""A small file system for one node. The process must be in a private mount namespace."""

import errno
import os
import subprocess
import threading
from pathlib import Path

from harness.bounds import MIB

# Without an inode for every few blocks, without reserved blocks and with a small journal, files can use almost the whole image.
MKFS = ["mkfs.ext4", "-q", "-b", "4096", "-N", "16384", "-m", "0", "-J", "size=8"]


class Disk:
    def __init__(self, path: Path, size: int, file_system: str) -> None:
        """Mounts a file system that has about `size` bytes available."""
        self.path = path
        self._ballast = path / "ballast"
        self._ballast_lock = threading.Lock()
        path.mkdir()

        if file_system == "tmpfs":
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)
        else:
            self._mount_ext4(size)

        self._ballast.touch()
        self._overhead = self._allocated()
        status = os.statvfs(path)
        self.size = status.f_bavail * status.f_frsize

    def _mount_ext4(self, size: int) -> None:
        # ext4 needs space for its journal and its inodes, and keeps 2% of the blocks for itself.
        image = self.path.with_suffix(".img")
        image.touch()
        os.truncate(image, size + size // 40 + 14 * MIB)

        subprocess.run([*MKFS, image], check=True)
        subprocess.run(["mount", "-o", "loop", image, self.path], check=True)

        # The loop device keeps the image open, so the kernel frees the space even if this process is killed.
        image.unlink()

    def _allocated(self) -> int:
        status = os.statvfs(self.path)
        return (status.f_blocks - status.f_bfree) * status.f_frsize

    def used(self) -> int:
        """Returns the space that the node uses, including preallocated space and deleted files that are still open."""
        with self._ballast_lock:
            return self._allocated() - self._overhead - self._ballast.stat().st_blocks * 512

    def fill(self) -> None:
        """Takes all free space, as another program on the same disk might."""
        with self._ballast_lock, self._ballast.open("r+b") as file:
            step = 64 * MIB
            while step >= 4096:
                try:
                    os.posix_fallocate(file.fileno(), self._ballast.stat().st_size, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 2

    def free(self) -> None:
        """Returns the space that `fill` took."""
        with self._ballast_lock:
            os.truncate(self._ballast, 0)

    def unmount(self) -> None:
        subprocess.run(["umount", self.path], check=True)
        self.path.rmdir()
