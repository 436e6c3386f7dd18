"""The `deploy` part of the cluster file."""

import re
from collections.abc import Iterable
from typing import Annotated

from pydantic import AfterValidator, Field

from yrnode.config.fields import FilePath, Model, Seq, Text, require

DSCLI = "dscli"
"""Its copy has the whole datasystem: also the worker, and the client for the ranks."""
PROGRAMS = ("etcd", "vllm-router", "keepalived", "nft", DSCLI)
IMAGE_NAME = re.compile(r"\w[\w./:@-]*", re.ASCII)
PYTHON_PATH = re.compile(r"[\w/][\w./+-]*")
_MOUNT = re.compile(r"/[^:]*(:/[^:]*)?(:r[ow](,\w+)*)?")
_LONG_NAMES = {"-v": "--volume", "-e": "--env", "--network": "--net"}
_SEVERAL_OPTIONS = re.compile(r"(?!-e|--env|--label|--health-cmd)-.*\s--?[A-Za-z]")
"""The values of the exceptions are free text."""
_RESERVED_OPTIONS = ("--name", "--restart", "--entrypoint", "--rm", "--detach")


def name_release_link(version: str) -> str:
    """Return the name under which the hosts have the copy of the release in `datasystem.version`."""
    return f"{DSCLI}-{version}"


def get_linked_program(link: str) -> str:
    return DSCLI if link.startswith(name_release_link("")) else link


def normalize_options(words: Iterable[str]) -> tuple[str, ...]:
    """Write each option of `docker run` as one word, so that options can be compared. Raises ValueError."""
    options: list[str] = []
    for word in words:
        if _SEVERAL_OPTIONS.match(word):
            raise ValueError(f'"{word}" has several options; list each one separately')
        if re.match(r"--?[A-Za-z]", word):
            name, *value = re.split(r"=|\s+|(?<=^-[ve])(?=.)", word, maxsplit=1)
            name = _LONG_NAMES.get(name, name)
            if name in _RESERVED_OPTIONS or re.fullmatch("-[it]*d[it]*", name):
                raise ValueError(f"yrnode deploy sets {name} itself; remove it")
            options.append("=".join([name, *value]))
        elif options and "=" not in options[-1]:
            options[-1] += f"={word}"
        else:
            raise ValueError(f'"{word}" is not a docker run option; use one such as --shm-size=64g')
    return tuple(dict.fromkeys(options))


_Image = Annotated[str, require(IMAGE_NAME.fullmatch, '"{}" is not an image name; use one such as serving:2')]
_Mount = Annotated[str, require(_MOUNT.fullmatch, '"{}" is not a mount; use /path, /path:rw or /host:/container:ro')]
_Program = Annotated[
    str, require(PROGRAMS.__contains__, f'"{{}}" cannot be copied; use one of {", ".join(PROGRAMS)}')
]
_Python = Annotated[
    str, require(PYTHON_PATH.fullmatch, '"{}" has spaces or special characters; use a different path')
]


class Deploy(Model):
    """What `yrnode deploy` gives the hosts. Only that command carries out a change of these keys."""

    image: _Image | None = None
    """Each node runs in a container of this image, which its host must have. When left out, a container keeps its
    image, and a new host gets no container."""
    container_options: Annotated[Seq[Text], AfterValidator(normalize_options)] = ()
    """Further options of `docker run`, such as `--shm-size=64g`. When left out, a container keeps those that it got
    from `--container-option`."""
    mounts: Seq[_Mount] = ()
    """Further files and directories of the host for the container: `/path`, or `/host:/container`. They are read-only
    unless `:rw` follows. The driver, the models and yrnode's own files need no entry."""
    programs: dict[_Program, FilePath] = Field(default={})
    """Programs to copy from the machine that deploys: for etcd, vllm-router, keepalived or nft, an executable or a
    directory of wheels. For dscli, a wheel of the datasystem or a directory with one, which workers and ranks then
    use instead of the image's or the locked one. Another release than the running one needs `datasystem.version`."""
    packages: FilePath | None = None
    """A directory with the wheels of yrnode's dependencies and of the datasystem, on the machine that deploys. When
    left out, that machine downloads them."""
    python: _Python | None = None
    """The Python for yrnode on the hosts, or in the image. It is searched when left out."""
