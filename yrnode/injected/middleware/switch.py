"""The files in a rank's working directory with which the daemon configures the middleware or turns resumption off."""

from __future__ import annotations

import contextlib
import json
import os
import traceback
import zlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

SETTINGS_FILE = "resumption.json"
"""The file with the settings of the middleware. A rank that has only the plug-in lacks it."""
OFF_FILE = "resumption.off"
"""The file whose presence turns resumption off in the rank. It contains the reason."""
ENDED_PEERS_FILE = "ended-peers"
"""The file in which the daemon lists the URLs of the decode ranks whose earlier processes are all gone."""
SHARED_CACHE_FILE = "shared-prefix-cache"
"""The file whose presence lets the rank's API keys share their prefix cache."""
KEY_CACHES_FILE = "key-caches"
"""The file with which a running server shows the daemon that it can give each API key its own prefix cache."""
_WORKING_DIR = Path(__file__).absolute().parents[2]
_WEIGHTS = (".safetensors", ".bin", ".pt", ".gguf")
_SAMPLE_BYTES = 4096


def name_off_file(api: str) -> str:
    """Return the name of the file that turns off one of `marks.APIS`, or all of them if `api` is empty."""
    return OFF_FILE + api.replace("/", ".")


def has_middleware() -> bool:
    return (_WORKING_DIR / SETTINGS_FILE).exists()


def is_off(api: str = "") -> bool:
    return os.access(f"{_WORKING_DIR}/{name_off_file(api)}", os.F_OK)


def shares_cache() -> bool:
    return os.access(f"{_WORKING_DIR}/{SHARED_CACHE_FILE}", os.F_OK)


def record_key_caches() -> None:
    (_WORKING_DIR / KEY_CACHES_FILE).touch()


def list_ended_peers(written_after: float) -> list[str]:
    """Return the URLs in `ENDED_PEERS_FILE`. Raises OSError.

    The list is empty if the file is older than `written_after`, because it is then about earlier processes.
    """
    with (_WORKING_DIR / ENDED_PEERS_FILE).open() as file:
        return file.read().split() if os.fstat(file.fileno()).st_mtime > written_after else []


def describe_error(error: Exception) -> str:
    """Return the type and the source line of an exception. Its message is left out, as it may quote a request."""
    place = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} in {Path(place.filename).name}:{place.lineno}"


def turn_off(error: Exception) -> None:
    with contextlib.suppress(OSError):
        (_WORKING_DIR / OFF_FILE).write_text(describe_error(error))


@contextlib.contextmanager
def turning_off_at_errors() -> Iterator[None]:
    """Catch any exception of the block and turn resumption off, so that the exception does not reach vLLM."""
    try:
        yield
    except Exception as e:
        turn_off(e)


@cache
def read_settings() -> dict[str, str]:
    return dict(json.loads((_WORKING_DIR / SETTINGS_FILE).read_text()))


@cache
def read_identity() -> tuple[str, int]:
    """Return the rank's group, and a checksum of its weights."""
    settings = read_settings()
    return settings["group"], sample_weights(settings["model"], settings["revision"])


def sample_weights(model: str, revision: str) -> int:
    """Return a checksum of samples of the model's weight files, or of its name if it has no local files.

    Paths and times of equal weights differ between machines, and reading all of them would take minutes.
    """
    files = [path for path in (Path(model), *sorted(Path(model).glob("*"))) if path.suffix in _WEIGHTS]
    checksum = 0 if files else zlib.crc32(f"{model} {revision}".encode())
    for path in files:
        with path.open("rb") as file:
            for quarter in (1, 2, 3):
                file.seek(path.stat().st_size * quarter // 4)
                checksum = zlib.crc32(file.read(_SAMPLE_BYTES), checksum)
    return checksum
