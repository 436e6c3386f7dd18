"""The secrets in the commands of components."""

from __future__ import annotations

from collections.abc import Iterable

from yrnode.model.check_params import KeyParams, PromptParams
from yrnode.model.layout import SERVICE
from yrnode.model.redaction import find_secret_values, find_service_secrets
from yrnode.model.spec import ComponentSpec


def list_spec_secrets(specs: Iterable[ComponentSpec]) -> list[str]:
    """List the secrets of the components, including those from `env_from`, which are not in the cluster file."""
    found = []
    for spec in specs:
        # The API key of a test request may come from vLLM's config file.
        if canary := spec.get_params("canary", PromptParams):
            found += find_secret_values([{"api-key": canary["key"]}])
        if accepted := spec.get_params("keys", KeyParams):
            found += find_secret_values([{"api-key": accepted["keys"]}])
        for data in (spec.argv, spec.env):
            found += find_secret_values(data)
            found += find_service_secrets(data) if spec.kind == SERVICE else []
    return found
