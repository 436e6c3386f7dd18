"""Files of the source tree that are no Python modules, but that the wheel has too."""

from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
SHIPPED = {
    "config": "cluster_files",
    "docs/runbook.md": "share/runbook.md",
    "docs/runbook.zh.md": "share/runbook.zh.md",
    "systemd": "share/systemd",
    "packaging/prometheus": "share/prometheus",
    "packaging/grafana": "share/grafana",
    "packaging/kubernetes": "share/kubernetes",
    "packaging/requirements/base.txt": "share/base.txt",
    "packaging/requirements/local.txt": "share/local.txt",
    "packaging/scripts/common.sh": "share/common.sh",
}
"""By path in the source tree, the path in the package. pyproject.toml has the same table."""


def find_shipped(source: str) -> Path:
    installed = PACKAGE / SHIPPED[source]
    return installed if installed.exists() else PACKAGE.parent / source
