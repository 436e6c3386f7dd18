"""`datasystem: false`: groups run without workers, so none may use the cache."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cluster_file import STORE, cluster_file
from yrnode.config.load import load_cluster
from yrnode.model.errors import UsageError


def test_a_connector_that_needs_the_datasystem_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(str(cluster_file(2).changed({"groups.serve.kv_connector": STORE})))
    with pytest.raises(UsageError, match=r"groups\.serve\.kv_connector\.ascend_store"):
        load_cluster(file)
