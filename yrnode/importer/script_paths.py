"""Paths in the commands of a script. The import may run on another machine than the script."""

import os
import re

from yrnode.importer.model.partial_values import is_known
from yrnode.importer.model.started_process import StartedProcess

_RELATIVE_PATH = re.compile(
    r"(^|[:= ])\.\.?/|(^|:)\.\.?(:|$)|^[\w-][\w./-]*\.(ya?ml|json|jinja2?|py|sh|conf|toml|txt|pem|crt|key)$"
)
"""A relative path, also as a part of a search path, or of `--lora-modules name=path`."""
_PATH_SETTING = re.compile(r"(?i)((?<!module_)(?<!model_)path|[-_.](dir|folder|home|root)|file|certs|chat-template)$")
"""The name of a setting with a path. The guides' MODEL_PATH is none: it often has a name on a model hub."""
_MODEL_SETTING = re.compile(r"--(.*\.)?(model|tokenizer)|--lora-modules")
_BARE_PATH = re.compile(r"(?i)(?!(true|false|on|off|yes|no|none|null|auto|[0-9]+)$)[\w.][\w./+@-]*")
_PATH_ADVICE = "each component runs in its own directory; use an absolute path"


def make_absolute(path: str, process: StartedProcess) -> str:
    """Resolve a relative path if the script has changed to an absolute directory. Other paths stay unchanged."""
    if process.directory.startswith("/") and is_known(process.directory + path) and path[:1] not in "/~":
        return os.path.normpath(os.path.join(process.directory, path))
    return path


def find_local_file(path: str, process: StartedProcess) -> str | None:
    """Find a file of the process: at its path, or else by its name beside the script."""
    folders = [os.path.dirname(line.file) for line in (process.source, process.origin)]
    candidates = [os.path.join(folders[1], process.directory, path)]
    candidates += (os.path.join(folder, os.path.basename(path)) for folder in folders)
    return next(filter(os.path.isfile, candidates), None)


def explain_relative_path(name: str, value: str, process: StartedProcess) -> str:
    """Return a warning if a flag's or variable's value seems to depend on the script's directory."""
    words = [word.rpartition("=")[2] for word in value.split()] if name == "--lora-modules" else value.split(":")
    paths = [] if "://" in value else list(filter(_BARE_PATH.fullmatch, words))
    if _RELATIVE_PATH.search(value) or (paths and _PATH_SETTING.search(name)):
        return f"is relative, but {_PATH_ADVICE}"
    if _MODEL_SETTING.fullmatch(name) and not all(_is_hub_name(path, process) for path in paths):
        return f"may be a relative path, but {_PATH_ADVICE}, unless it is a name on a model hub"
    is_flag = name.startswith("--") and not name.endswith("name")
    if is_flag and process.directory and any("/" in path for path in paths):
        return f"may be a relative path, but {_PATH_ADVICE}"
    return ""


def _is_hub_name(path: str, process: StartedProcess) -> bool:
    """Whether the path has the form of `Qwen/Qwen3-8B`, and nothing indicates a folder of this name."""
    folder = os.path.join(os.path.dirname(process.origin.file), path)
    return path.count("/") == 1 and not path.endswith("/") and not process.directory and not os.path.isdir(folder)
