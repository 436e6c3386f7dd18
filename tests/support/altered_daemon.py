"""The real yrnode with one alteration. Arguments: its name, and then the command line of yrnode."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import Any
from unittest import mock

if __name__ == "__main__":
    # modules of this directory have the names of other packages
    del sys.path[0]

from yrnode.cli.main import main
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import Renderer
from yrnode.store.errors import StoreError
from yrnode.store.revisions import RevisionStore

OLDER_VERSION = (sys.executable, __file__, "older-version")
"""Cannot read the key `network.timeout`, if it has the value 50s."""
LOST_ANSWERS = (sys.executable, __file__, "lost-answers")
"""Gets no answer from etcd when it has stored a revision."""
_parse_text, _make_current = Renderer.parse_text, RevisionStore.make_current


def _parse_without_timeout(renderer: Renderer, revision: Revision, name: str) -> object:
    text = revision.text.replace("timeout: 50s", "new_key: 50s")
    return _parse_text(renderer, replace(revision, text=text), name)


async def _lose_answer(*arguments: Any, **options: Any) -> bool:
    await _make_current(*arguments, **options)
    raise StoreError("connection reset")


if __name__ == "__main__":
    alteration, sys.argv = sys.argv[1], sys.argv[2:]
    if alteration == OLDER_VERSION[-1]:
        mock.patch.object(Renderer, "parse_text", _parse_without_timeout).start()
    else:
        mock.patch.object(RevisionStore, "make_current", _lose_answer).start()
    sys.exit(main())
