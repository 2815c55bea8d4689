"""How to see at once what another host has written.

An NFS client answers from its cache for up to a minute: that a name is missing, which file a name
leads to, and how long that file is. It asks the server again whenever a file or a folder is opened,
and forgets the names of a folder that has changed (close-to-open consistency; see ``man 5 nfs``).
Anybody on the host may have filled that cache, such as the user's own script or an earlier job.
"""

import os
from contextlib import suppress
from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether a path exists, and look again if it seems missing.

    That suffices for a name that is only ever created. Others need `refresh`.
    """
    if _is_there(path):
        return True
    refresh(path)
    return _is_there(path)


def _is_there(path: Path) -> bool:
    """Raise the errors that ``Path.exists`` hides from Python 3.14 on."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    return True


def refresh(path: Path) -> None:
    """Forget what this host knows of a path and, for a folder, of the names in it.

    It opens a file, which releases this process's POSIX locks on it. The path may be missing.
    """
    with suppress(OSError, ValueError):  # the caller's own access reports a bad path
        _open_folders(path)
        target = Path(os.path.realpath(path))
        if target != path.absolute():
            _open_folders(target)
        if path.is_file():
            os.close(os.open(path, os.O_RDONLY))


def _open_folders(path: Path) -> None:
    """Go from the top down, since a folder on the way may itself seem missing."""
    for folder in (*reversed(path.parents), path):
        with suppress(OSError):
            os.scandir(folder).close()
