"""The image of the container in which this yrnode runs. No runtime shows it inside, so `yrnode deploy` passes it."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config.paths import INSTALL_DIR
from yrnode.model.revision import ImageStage

IMAGE_VARIABLE = "YRNODE_IMAGE"
IMAGE_ID_VARIABLE = "YRNODE_IMAGE_ID"
NEXT_IMAGE_FILE = INSTALL_DIR / "next-image"
"""Has the IDs of this host's next image and of its old one, while the containers of its replica are replaced."""
START_COMMAND_FILE = INSTALL_DIR / "start-command"
"""Has the command that starts the container on its host."""


def read_own_image(environ: Mapping[str, str]) -> str:
    """Return its name, or an empty string if this is no container of `yrnode deploy`."""
    return environ.get(IMAGE_VARIABLE, "")


def read_image_stage(own_id: str) -> ImageStage:
    """Compare this image with those that `yrnode deploy` has announced."""
    try:
        final, _, old = NEXT_IMAGE_FILE.read_text(errors="replace").partition(" ")
    except OSError:
        return ImageStage.FINAL
    if own_id == final:
        return ImageStage.FINAL
    return ImageStage.OLD if own_id == old else ImageStage.INTERIM
