"""The command line of `vllm serve`, as far as the deployment guides use it, and the `--fake-` options."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn, get_type_hints

import yrnode.fake_vllm

VERSION = os.environ.get("FAKE_VLLM_VERSION", "0.32.0")
RELEASE = tuple(map(int, VERSION.split(".")[:2]))
HAS_SCALE_DOWN = RELEASE >= (0, 34)
RESUMPTION = "yrnode_resumption"

# Accepted and ignored: they change what a model computes, not what a supervisor sees.
IGNORED_WITH_VALUE = (
    "all2all-backend", "allowed-origins", "api-server-count", "attention-backend",
    "chat-template", "compilation-config", "cpu-offload-gb", "data-parallel-backend",
    "disable-access-log-for-endpoints", "distributed-executor-backend", "distributed-timeout-seconds", "dtype",
    "generation-config", "gpu-memory-utilization", "hf-overrides", "kv-cache-dtype", "kv-events-config",
    "limit-mm-per-prompt", "load-format", "long-prefill-token-threshold", "max-log-len", "max-lora-rank",
    "max-num-partial-prefills", "mm-processor-kwargs",
    "override-generation-config", "prefill-context-parallel-size",
    "decode-context-parallel-size", "profiler-config", "quantization", "revision",
    "scheduling-policy", "seed", "swap-space", "tokenizer", "tokenizer-mode",
    "uvicorn-log-level",
)  # fmt: skip
IGNORED_TYPES = {"api-server-count": int, "gpu-memory-utilization": float, "seed": int}
IGNORED_CHOICES = {"dtype": ("auto", "bfloat16", "float", "float16", "float32", "half")}
IGNORED_SWITCHES = (
    "async-scheduling", "calculate-kv-scales", "data-parallel-external-lb", "disable-cascade-attn",
    "disable-custom-all-reduce", "disable-frontend-multiprocessing", "disable-hybrid-kv-cache-manager",
    "disable-log-requests", "enable-chunked-prefill",
    "enable-dbo", "enable-elastic-ep", "enable-eplb",
    "enable-force-include-usage", "enable-log-requests", "enable-lora",
    "enable-prompt-tokens-details", "enable-request-id-headers", "enable-sleep-mode",
    "enforce-eager", "kv-cache-metrics", "skip-tokenizer-init", "trust-remote-code",
)  # fmt: skip
SHORT_NAMES = {
    "tensor_parallel_size": "-tp",
    "pipeline_parallel_size": "-pp",
    "data_parallel_size": "-dp",
    "data_parallel_rank": "-dpn",
    "data_parallel_size_local": "-dpl",
    "data_parallel_start_rank": "-dpr",
    "data_parallel_address": "-dpa",
    "data_parallel_rpc_port": "-dpp",
    "data_parallel_hybrid_lb": "-dph",
}
SIZE_SUFFIXES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "K": 2**10, "M": 2**20, "G": 2**30}


class VllmOptions(argparse.Namespace):
    """The options that have an effect, with their defaults. Each field is an option of the same name."""

    model: str = ""
    host: str = "0.0.0.0"  # noqa: S104  vLLM's default
    port: int = 8000
    served_model_name: tuple[str, ...] = ()
    api_key: tuple[str, ...] = ()
    root_path: str = ""
    ssl_certfile: str | None = None
    ssl_keyfile: str | None = None
    uds: str | None = None
    runner: str = "auto"
    mm_encoder_only: bool = False
    ec_transfer_config: dict[str, Any] | None = None
    tensor_parallel_size: int = 1
    pipeline_parallel_size: int = 1
    nnodes: int = 1
    node_rank: int = 0
    master_addr: str = "127.0.0.1"
    master_port: int = 29501
    data_parallel_size: int = 1
    data_parallel_rank: int | None = None
    data_parallel_size_local: int | None = None
    data_parallel_start_rank: int | None = None
    data_parallel_address: str = "127.0.0.1"
    data_parallel_rpc_port: int = 29550
    data_parallel_hybrid_lb: bool = False
    headless: bool = False
    enable_expert_parallel: bool = False
    max_model_len: int = 32768
    block_size: int = 16
    num_gpu_blocks_override: int | None = None
    max_num_seqs: int = 128
    max_num_batched_tokens: int = 2048
    enable_prefix_caching: bool = True
    enable_server_load_tracking: bool = False
    disable_log_stats: bool = False
    enable_mfu_metrics: bool = False
    additional_config: dict[str, Any] | None = None
    disable_uvicorn_access_log: bool = False
    shutdown_timeout: float = 0.0
    cpu_distributed_timeout_seconds: float | None = None
    kv_transfer_config: dict[str, Any] | None = None
    watchdog_config: dict[str, Any] | None = None
    enable_fault_tolerance: bool = False
    fault_tolerance_config: dict[str, Any] | None = None
    middleware: str = ""
    reasoning_parser: str | None = None
    tool_call_parser: str | None = None
    enable_auto_tool_choice: bool = False
    fake_import_time: float = 0.0
    fake_load_time: float = 0.2
    fake_token_time: float = 0.002
    fake_prefill_rate: float = 50000.0
    fake_handshake_timeout: float = 300.0
    fake_death_linger: float = 0.5
    fake_scale_down_time: float = 0.3
    fake_join_timeout: float = 10.0
    fake_recovery_file: str = ""
    fake_dense: bool = False
    fake_decode_only: bool = False
    fake_hang_on_term: bool = False
    fake_block_bytes: int = 1024
    fake_block_size: int = 0
    speculative_config: dict[str, Any] | None = None
    fake_keep_read: bool = False
    fake_busy_file: str = ""
    fake_faults: str = ""
    fake_task: str = ""

    @property
    def task(self) -> str:
        return self.fake_task or ("embed" if self.runner == "pooling" else "generate")

    @property
    def samples_tokens(self) -> bool:
        """Whether the model generates tokens.

        Otherwise a request ends with `stop` as soon as its prompt is computed.
        """
        is_encoder = self.mm_encoder_only or (self.ec_transfer_config or {}).get("ec_role") == "ec_producer"
        return self.task in ("generate", "chat", "transcription") and not is_encoder

    @property
    def local_ranks(self) -> list[int]:
        """Data-parallel ranks whose engines this process runs."""
        if self.data_parallel_rank is not None:
            return [self.data_parallel_rank]
        if self.nodes_per_rank > 1:
            return [self.node_rank // self.nodes_per_rank]
        start = self.data_parallel_start_rank or 0
        local = self.data_parallel_size_local
        return list(range(start, start + (self.data_parallel_size if local is None else local)))

    @property
    def nodes_per_rank(self) -> int:
        return max(1, self.nnodes // self.data_parallel_size)

    @property
    def workers_per_node(self) -> int:
        """How many Workers of one rank run on each node. On a single node, the stages of a pipeline share theirs."""
        if self.nodes_per_rank == 1:
            return self.tensor_parallel_size
        return self.tensor_parallel_size * self.pipeline_parallel_size // self.nodes_per_rank

    @property
    def part(self) -> int:
        """The position of this node among those of its rank. Only part 0 has an engine."""
        return self.node_rank % self.nodes_per_rank

    @property
    def remote_engines(self) -> int:
        """How many engines of headless processes this API server uses."""
        is_hybrid = self.data_parallel_hybrid_lb or self.data_parallel_start_rank is not None
        if self.data_parallel_rank is not None or is_hybrid or self.headless:
            return 0
        return self.data_parallel_size - len(self.local_ranks)

    @property
    def num_blocks(self) -> int:
        return self.num_gpu_blocks_override or max(2048, -(-self.max_model_len // self.block_size) + 1)

    @property
    def has_balance_scheduling(self) -> bool:
        """Whether no rank of the group begins a request while one of them is full."""
        config = self.additional_config or {}
        default = RELEASE < (0, 30) and os.environ.get("VLLM_ASCEND_BALANCE_SCHEDULING") == "1"
        return bool((config | config.get("scheduler_config", {})).get("enable_balance_scheduling", default))

    def get_engine_title(self, rank: int) -> str:
        return f"EngineCore_DP{rank}" if self.data_parallel_size > 1 else "EngineCore"

    def get_worker_title(self, rank: int, tp_rank: int) -> str:
        title = f"Worker_DP{rank}" if self.data_parallel_size > 1 else "Worker"
        if self.tensor_parallel_size > 1:
            title += f"_TP{tp_rank}"
        if self.enable_expert_parallel:
            title += f"_EP{rank * self.tensor_parallel_size + tp_rank}"
        return title


class VllmArgumentParser(argparse.ArgumentParser):
    """Prints errors as vLLM does, with exit code 2."""

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"usage: {self.prog} [-h] [-v] {{serve}} ...\n{self.prog}: error: {message}\n")


def _parse_size(text: str) -> int:
    """Parse a number with vLLM's suffixes: 32k is 32000, 32K is 32768."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([kKmMgG]?)", text)
    if not match:
        raise argparse.ArgumentTypeError(f"invalid integer value: {text}")
    return int(float(match[1]) * SIZE_SUFFIXES[match[2]])


def _parse_length(text: str) -> int:
    """Parse the value of `--max-model-len`. With `auto`, the model's whole context fits."""
    return VllmOptions.max_model_len if text.lower() in ("auto", "-1") else _parse_size(text)


def _parse_mapping(text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, dict):
        raise argparse.ArgumentTypeError(f"Value {text} cannot be converted to <function loads>.")
    return value


def _add_options(parser: argparse.ArgumentParser) -> None:
    switch = argparse.BooleanOptionalAction
    parsers: dict[Any, Callable[[str], Any]] = {
        **dict.fromkeys((int, int | None), _parse_size),
        **dict.fromkeys((float, float | None), float),
        dict[str, Any] | None: _parse_mapping,
    }
    for name, kind in get_type_hints(VllmOptions).items():
        if name == "watchdog_config" and RELEASE < (0, 33):
            continue
        flags = [f"--{name.replace('_', '-')}", *filter(None, [SHORT_NAMES.get(name)])]
        default = getattr(VllmOptions, name)
        if kind is bool:
            parser.add_argument(*flags, action=switch, default=default)
        elif name == "max_model_len":
            parser.add_argument(*flags, type=_parse_length, default=default)
        elif kind == tuple[str, ...]:
            parser.add_argument(*flags, nargs="+", default=default)
        else:
            parser.add_argument(*flags, type=parsers.get(kind, str), default=default)
    for name in IGNORED_WITH_VALUE:
        parser.add_argument(f"--{name}", type=IGNORED_TYPES.get(name, str), choices=IGNORED_CHOICES.get(name))
    for name in IGNORED_SWITCHES:
        parser.add_argument(f"--{name}", action=switch)


def _normalize_flag(word: str) -> str:
    """Replace the underscores in a flag's name, because vLLM also accepts `--max_model_len` for `--max-model-len`."""
    name, equals, value = word.partition("=")
    return name.replace("_", "-") + equals + value if word.startswith("--") else word


def load_key_gate() -> ModuleType | None:
    """Return the module of yrnode's plug-in that guards the API keys, if the rank has it."""
    with contextlib.suppress(ImportError):
        return import_module(f"{RESUMPTION}.key_gate")
    return None


def list_api_keys(options: VllmOptions) -> list[str]:
    keys = [key for key in options.api_key or [os.environ.get("VLLM_API_KEY")] if key]
    gate = load_key_gate()
    return gate.choose_keys(keys) if keys and gate else keys


def _insert_config_file(argv: list[str]) -> list[str]:
    """Replace `--config FILE` with the file's flags. They come first, so that the command line overrides them."""
    if "--config" not in argv:
        return argv
    # Imported here, because it would delay every start.
    from ruamel.yaml import YAML

    at = argv.index("--config")
    words = []
    for flag, value in YAML(typ="safe").load(Path(argv[at + 1])).items():
        values = [] if isinstance(value, bool) else value if isinstance(value, list) else [value]
        texts = [json.dumps(item) if isinstance(item, dict) else str(item) for item in values]
        words += [f"--{flag}", *texts] if texts or value is True else []
    if gate := load_key_gate():
        words = gate.drop_file_keys(words)
    return [*argv[:2], *words, *argv[2:at], *argv[at + 2 :]]


def parse_options(argv: list[str]) -> VllmOptions:
    """Parse the command line. Raises SystemExit(2) with vLLM's message if it is wrong."""
    parser = VllmArgumentParser(prog="vllm", allow_abbrev=False)
    parser.add_argument("-v", "--version", action="version", version=VERSION)
    serve = parser.add_subparsers(dest="command", required=True).add_parser(
        "serve",
        allow_abbrev=False,
        description=yrnode.fake_vllm.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    serve.add_argument("model_tag", nargs="?")
    _add_options(serve)
    options = parser.parse_args([_normalize_flag(word) for word in _insert_config_file(argv)], VllmOptions())
    if not 0 <= (options.data_parallel_rank or 0) < options.data_parallel_size:
        parser.error(f"data_parallel_rank must be in range [0, {options.data_parallel_size})")
    options.model = options.model_tag or options.model or "Qwen/Qwen3-0.6B"
    options.served_model_name = options.served_model_name or (options.model,)
    options.enable_fault_tolerance |= options.fault_tolerance_config is not None
    options.block_size = options.fake_block_size or options.block_size
    options.root_path = options.root_path.rstrip("/")
    return options
