"""The image of the container in which this yrnode runs. No runtime shows it inside, so `yrnode deploy` passes it."""

from __future__ import annotations

from collections.abc import Mapping

from yrnode.config.paths import INSTALL_DIR
from yrnode.model.revision import ImageStage

IMAGE_VARIABLE = "YRNODE_IMAGE"
IMAGE_ID_VARIABLE = "YRNODE_IMAGE_ID"
IMAGE_FILE = INSTALL_DIR / "image"
"""Names the image of a container that yrnode 0.3.0 has created without the variable."""
NEXT_IMAGE_FILE = INSTALL_DIR / "next-image"
"""Has the IDs of this host's next image and of its old one, while the containers of its replica are replaced."""
START_COMMAND_FILE = INSTALL_DIR / "start-command"
"""Has the command that starts the container on its host."""


def read_own_image(environ: Mapping[str, str]) -> str:
    """Return its name, or an empty string if this is no container of `yrnode deploy`."""
    try:
        return environ.get(IMAGE_VARIABLE) or IMAGE_FILE.read_text(errors="replace").strip()
    except OSError:
        return ""


def read_image_stage(own_id: str) -> ImageStage:
    """Compare this image with those that `yrnode deploy` has announced."""
    try:
        final, _, old = NEXT_IMAGE_FILE.read_text(errors="replace").partition(" ")
    except OSError:
        return ImageStage.FINAL
    if own_id == final:
        return ImageStage.FINAL
    # A container of an earlier release may not know its ID.
    return ImageStage.OLD if own_id in (old, "") else ImageStage.INTERIM
