"""Keep what a rank compiles for its next start: vLLM's graphs, kernels, and Python's bytecode.

    <restarts.compile_dir>/uid-0/vllm-0.32.0_torch-2.13.0/{vllm,inductor,triton,ascend,bytecode}

vLLM may be replaced while yrnode runs, and a disk may fill up. So the variables are chosen before each start, and are
not part of the component's spec. The files are code that the rank runs, so users share none of them.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import re
import shutil
import stat
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import wait
from pathlib import Path
from urllib.parse import unquote

from yrnode.config.port_filter import FILTER_GROUPS
from yrnode.model.spec import ComponentSpec
from yrnode.process import process_table
from yrnode.process.paths import list_directory, make_passable, open_regular
from yrnode.process.user_rights import use_rights_of
from yrnode.util import threads
from yrnode.util.failure_counts import DROPS

log = logging.getLogger("yrnode.node")

KEY = "restarts.compile_dir"
BYTECODE = "bytecode"
VARIABLES = {
    "vllm": ("VLLM_CACHE_ROOT", "XDG_CACHE_HOME"),
    "inductor": ("TORCHINDUCTOR_CACHE_DIR",),
    "triton": ("TRITON_CACHE_DIR", "TRITON_HOME"),
    "ascend": ("ASCEND_CACHE_PATH",),
    BYTECODE: ("PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"),
}
"""The variables of each subdirectory. yrnode sets the first variable, unless the rank has any of them and has not had
to recompile."""
KEPT_VERSIONS = 3
MIN_FREE_BYTES = 1024**3
TIMEOUT_S = 10.0
_TRIES = "tries with an empty directory for compiled files"
_PACKAGES = ("vllm", "vllm_ascend", "torch", "torch_npu")
_SAMPLE_MODULES = ("vllm/v1/engine/core.py", "torch/__init__.py", "transformers/__init__.py")
"""Every start imports them."""
_REJECTED_BY_CANN = re.compile(r"[^\w./-]")
_CACHE_DIR_FLAG = re.compile(r" (?:--compilation.config|-cc)\b(?:(?! -).)*\bcache.dir\b")
_OWN_PREFIX = "files-"
_LANES: defaultdict[tuple[str, Path], threads.Lane] = defaultdict(threads.Lane)


class OwnDirectories:
    """The directories of a rank that has had to compile again. The usual one may be damaged, and in use by others.

        vllm-0.32.0_torch-2.13.0/rank-serve-0-5f0c1e2a/tried -> files-k2x9    for one start
                                                       kept  -> files-7hq1    the last one with which the group served

    Compiled files contain their own paths, so only the links are renamed. Callers act with the rights of the rank's
    user.
    """

    def __init__(self, top: Path) -> None:
        self._top = top
        self._tried = top / "tried"
        self._kept = top / "kept"

    def find_present(self) -> Path | None:
        return next(iter(self._list_linked()), None)

    def list_unused(self) -> set[Path]:
        return set(self._top.glob(f"{_OWN_PREFIX}*")).difference(self._list_linked())

    def begin_start(self, recompile: bool) -> None:
        """Give up the directory of a try that has failed. `recompile`: begin another try."""
        self._tried.unlink(missing_ok=True)
        if recompile:
            self._top.mkdir(exist_ok=True)
            self._tried.symlink_to(Path(tempfile.mkdtemp(prefix=_OWN_PREFIX, dir=self._top)).name)

    def keep_tried(self) -> Path | None:
        """Return the directory if a try was in progress."""
        with contextlib.suppress(FileNotFoundError):
            self._tried.replace(self._kept)
            return self.find_present()
        return None

    def _list_linked(self) -> list[Path]:
        links = (link for link in (self._tried, self._kept) if link.is_symlink() and link.exists())
        return [self._top / link.readlink().name for link in links]


def prepare_compile_dir(spec: ComponentSpec, recompile: bool = False) -> dict[str, str]:
    """Return the variables for a start, none if the directory cannot be used. Called in a thread.

    `recompile`: they name an empty directory.
    """
    if spec.compile_dir is None:
        return {}
    creating = _LANES[spec.name, spec.compile_dir].submit(_create_directories, spec, spec.compile_dir, recompile)
    problem = creating.exception() if wait([creating], TIMEOUT_S).done else f"no response within {TIMEOUT_S:g} s"
    if problem is None:
        return creating.result()
    log.warning("%s starts without %s and may compile again: %s", spec.name, KEY, problem)
    if recompile:
        DROPS.add(_TRIES, f"{KEY}: {problem}")
    return {}


def choose_compile_variables(spec: ComponentSpec) -> dict[str, str]:
    """Return the variables that a start would get now. Creates nothing."""
    top = spec.compile_dir
    if top is None:
        return {}
    try:
        return threads.call_with_timeout(lambda: _list_variables(spec, _choose_directory(spec, top)), TIMEOUT_S) or {}
    except OSError:
        return {}


def keep_compile_dir(spec: ComponentSpec) -> None:
    """Keep the directory of a rank whose group serves.

    If it has started with an empty directory, its later starts use that too.
    """
    if spec.compile_dir is None:
        return
    kept = None
    with contextlib.suppress(OSError), use_rights_of(spec.account):
        kept = _get_own_directories(spec, _name_directory(spec, spec.compile_dir)).keep_tried()
    if kept:
        log.warning(
            "%s keeps its compiled files in %s from now on: the previous ones may be damaged", spec.name, kept
        )


def _name_directory(spec: ComponentSpec, top: Path) -> Path:
    return top / f"uid-{spec.account.uid if spec.account else os.geteuid()}" / _name_version(list_package_dirs(spec))


def _choose_directory(spec: ComponentSpec, top: Path) -> Path:
    """Return the directory of the installed version. OSError if it is unusable."""
    if problem := find_unusable(top, spec, MIN_FREE_BYTES // 10):
        raise OSError(problem)
    with use_rights_of(spec.account):
        directory = _name_directory(spec, top)
        # A version that was compiled before needs little more space.
        if not os.path.exists(directory) and (problem := find_unusable(top, spec)):
            raise OSError(problem)
    return directory


def _get_own_directories(spec: ComponentSpec, directory: Path) -> OwnDirectories:
    """Return the rank's own directories.

    The name differs between clusters that share a mount, and changes when the user chooses other directories.
    """
    chosen = [spec.env.get(name) for names in VARIABLES.values() for name in names]
    digest = hashlib.sha256(ascii((spec.url, chosen)).encode()).hexdigest()[:8]
    return OwnDirectories(directory / f"{spec.working_dir.name}-{digest}")


def _list_variables(spec: ComponentSpec, directory: Path) -> dict[str, str]:
    with use_rights_of(spec.account):
        own = _get_own_directories(spec, directory).find_present()
        # With the variable, Python ignores installed bytecode. Once used, the directory is complete.
        needs_bytecode = os.path.exists(directory / BYTECODE) or _lacks_bytecode(list_package_dirs(spec))
    # A directory that Python never fills would slow every start.
    writes_bytecode = "PYTHONDONTWRITEBYTECODE" not in spec.env
    variables = {}
    for part, names in VARIABLES.items():
        is_needed = part != BYTECODE or (writes_bytecode and (needs_bytecode or names[0] in spec.env))
        is_chosen = own is None and any(name in spec.env for name in names)
        if is_needed and not is_chosen and names[0] not in spec.unset_env:
            variables[names[0]] = str((own or directory) / part)
    if own is not None and _CACHE_DIR_FLAG.search(" ".join(spec.arguments)):
        # No variable moves the directory of this flag, but vLLM can ignore its content.
        variables["VLLM_DISABLE_COMPILE_CACHE"] = "1"
    return variables


def _create_directories(spec: ComponentSpec, top: Path, recompile: bool) -> dict[str, str]:
    directory = _choose_directory(spec, top)
    own = _get_own_directories(spec, directory)
    # Compiling again needs as much space as a new version, and etcd may use the same disk.
    if recompile and (problem := find_unusable(top, spec)):
        DROPS.add(_TRIES, f"{KEY}: {problem}")
        recompile = False
    make_passable(top)
    directory.parent.mkdir(0o700, exist_ok=True)
    if spec.account is not None:
        os.chown(directory.parent, spec.account.uid, spec.account.gid, follow_symlinks=False)
    with use_rights_of(spec.account):
        directory.mkdir(exist_ok=True)
        _get_mark(directory).touch()
        os.utime(directory)
        own.begin_start(recompile)
        unused = own.list_unused()
    variables = _list_variables(spec, directory)
    with use_rights_of(spec.account):
        for path in filter(os.path.isabs, variables.values()):
            Path(path).mkdir(exist_ok=True)
    threads.POOL.submit(lambda: _remove_directories(spec, [*unused, *_list_old_versions(spec, directory)]))
    return variables


def find_unusable(top: Path, spec: ComponentSpec, min_free_bytes: int = MIN_FREE_BYTES) -> str:
    """Return why the rank would fail or be unsafe with this directory, which need not exist yet."""
    if character := _REJECTED_BY_CANN.search(str(top)):
        return f"{top} contains {character[0]!r}, which compilers reject"
    real = Path(os.path.realpath(top))
    try:
        existing = [path for path in (real, *real.parents, top, *top.parents) if path.exists()]
        for path in existing:
            if _is_shared(path, may_be_sticky=path not in (real, top)):
                return f"other users can change {path}"
            if spec.account is not None and not path.stat().st_mode & stat.S_IXOTH:
                return f"user {spec.account.name} cannot enter {path}"
        disk = os.statvfs(existing[0])
    except OSError as e:
        return f"{top}: {e.strerror}"
    problems = {
        "is on a read-only file system": disk.f_flag & os.ST_RDONLY,
        "is mounted with noexec": disk.f_flag & os.ST_NOEXEC,
        "cannot be written": not existing[0].is_dir() or not os.access(existing[0], os.W_OK),
        f"has less than {min_free_bytes / 1024**3:.1g} GB free": disk.f_bavail * disk.f_frsize < min_free_bytes,
    }
    return next((f"{top} {problem}" for problem, is_present in problems.items() if is_present), "")


def _is_shared(path: Path, *, may_be_sticky: bool) -> bool:
    info = path.stat()
    is_own_group = info.st_gid in (0, os.getegid()) or info.st_gid in FILTER_GROUPS
    is_writable = info.st_mode & (stat.S_IWOTH | (0 if is_own_group else stat.S_IWGRP))
    is_sticky = may_be_sticky and info.st_mode & stat.S_ISVTX
    return path.lstat().st_uid not in (0, os.geteuid()) or bool(is_writable and not is_sticky)


def list_package_dirs(spec: ComponentSpec) -> list[Path]:
    """Return where the program probably finds its packages.

    The Python of a virtual environment is a link out of it.
    """
    # A wrapper such as numactl may precede it.
    words = (word for word in spec.program if "=" not in word and Path(word).name.startswith(("python", "vllm")))
    word = next(words, spec.argv[0])
    program = Path(shutil.which(word, path=spec.env.get("PATH")) or word)
    prefix = (program if program.name.startswith("python") else program.resolve()).parent.parent
    own = (Path(path) for path in spec.env.get("PYTHONPATH", "").split(":") if path.startswith("/"))
    return [*own, *sorted(prefix.glob("lib*/python*/*-packages"))]


def _find_metadata(package: str, package_dirs: Sequence[Path]) -> Path | None:
    entries = (
        path / name for path in package_dirs for name in list_directory(path) if name.startswith(f"{package}-")
    )
    return next((entry for entry in entries if entry.suffix == ".dist-info"), None)


def _name_version(package_dirs: Sequence[Path]) -> str:
    """Name the directory of the installed versions.

    Behind a wrapper script all versions share one directory, as they do without yrnode.
    """
    found = [_find_metadata(package, package_dirs) for package in _PACKAGES]
    return _REJECTED_BY_CANN.sub(".", "_".join(path.stem for path in found if path)) if found[0] else "vllm-unknown"


def _lacks_bytecode(package_dirs: Sequence[Path]) -> bool:
    if (metadata := _find_metadata("vllm", package_dirs)) is None:
        return False
    with contextlib.suppress(OSError, ValueError, KeyError), open_regular(metadata / "direct_url.json") as file:
        # The sources of an editable installation.
        package_dirs = [*package_dirs, Path(unquote(json.loads(file.read(4096))["url"]).removeprefix("file://"))]
    found = (next((p / name for p in package_dirs if os.path.exists(p / name)), None) for name in _SAMPLE_MODULES)
    return any(not any(source.parent.glob(f"__pycache__/{source.stem}.*.pyc")) for source in found if source)


def _get_mark(directory: Path) -> Path:
    """Return the file that shows that yrnode manages the directory.

    It contains the name, so that an operator's copy is never removed.
    """
    return directory / f".yrnode-{directory.name}"


def _list_old_versions(spec: ComponentSpec, present: Path) -> list[Path]:
    """List the directories of all versions but those that were started last."""
    with use_rights_of(spec.account):
        own = {path for path in present.parent.glob("vllm-*") if _get_mark(path).exists()}
        others = sorted(own - {present}, key=lambda path: -path.lstat().st_mtime)
    return others[KEPT_VERSIONS - 1 :]


def _remove_directories(spec: ComponentSpec, paths: Sequence[Path]) -> None:
    """Keep those in use. After an error, the next start tries again."""
    for path in paths:
        if not _is_mapped(path):
            with use_rights_of(spec.account):
                shutil.rmtree(path, ignore_errors=True)


def _is_mapped(directory: Path) -> bool:
    """Whether a process has loaded a compiled library from it. Another group may have run this version for weeks."""
    prefix = os.fsencode(os.path.realpath(directory) + "/")
    for process in process_table.list_processes():
        with contextlib.suppress(OSError):
            if prefix in process_table.read_proc_file(f"/proc/{process.pid}/maps"):
                return True
    return False
