"""Data directories with which etcd cannot start."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path

from yrnode.process.cleanup import inventory
from yrnode.process.cleanup.leftover import Leftover, LeftoverStatus
from yrnode.process.paths import rename_aside
from yrnode.programs.etcd import etcd_data_dir

ETCD_DATA = "etcd data"


def find_unusable_data(scope: inventory.InventoryScope) -> Iterator[Leftover]:
    cluster, _, node = scope.owner.name.partition("/")
    for spec in scope.specs:
        if spec.data_dir is None:
            continue
        problem = etcd_data_dir.find_other_owner(spec.data_dir, cluster, node)
        if problem := problem or etcd_data_dir.find_member_removal(spec.log_file):
            user = etcd_data_dir.find_lock_holder(spec.data_dir)
            status = LeftoverStatus.IN_USE if user else LeftoverStatus.NOT_OURS
            removal = partial(_move_data, spec.data_dir)
            yield inventory.describe_files(
                ETCD_DATA, [spec.data_dir], spec.name, status, user or problem, blocks_start=True, removal=removal
            )


def _move_data(data_dir: Path) -> str:
    user = etcd_data_dir.find_lock_holder(data_dir)
    if not user:
        rename_aside(data_dir, "moved")
    return user
