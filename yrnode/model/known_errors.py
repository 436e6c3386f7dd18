"""The common errors of vLLM, CANN and HCCL: what each means, whose fault it is, and what an operator can do."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property

OTHER_ERROR = "other"
"""The name of a rank's own error that is not in the table."""
TESTED_CACHE_RELEASES = (
    "datasystem 0.10.1 or 0.8.1 with vllm-ascend 0.23 to 0.35",
    "datasystem 0.10.1 或 0.8.1 搭配 vllm-ascend 0.23 至 0.35",
)


@dataclass(frozen=True)
class KnownError:
    """An error that yrnode recognizes in a rank's output, with its meaning and its fix.

    `codes`, separated by spaces, and the expression `text` identify it. `meaning`, `cure`: in English and Chinese.

    `is_victim`: the fault of another rank causes it. `prevents_start`: a start that fails of it fails again.
    `is_hardware`: it shows a fault of the host. `host_cure`: replaces a cure that changes the group's settings, if
    those have served on the host.
    """

    name: str
    codes: str
    text: str
    meaning: tuple[str, str]
    cure: tuple[str, str]
    is_victim: bool = False
    prevents_start: bool = False
    is_hardware: bool = False
    host_cure: tuple[str, str] | None = None

    def choose_cure(self, has_served: bool) -> tuple[str, str]:
        return self.host_cure if has_served and self.host_cure else self.cure

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        # A size or a process ID may have the same digits as a code.
        numbers = "|".join(code for code in self.codes.split() if code.isdigit())
        codes = [code for code in self.codes.split() if not code.isdigit()]
        codes += [rf"(?:code|result|ret|error)\W{{0,3}}(?:is\W+)?(?:{numbers})"] if numbers else []
        return re.compile("|".join(filter(None, [*(rf"{code}\b" for code in codes), self.text])), re.IGNORECASE)


_FREE_NPUS = (
    "check npu-smi info for another process on its NPUs, or reset them",
    "用 npu-smi info 查找占用其 NPU 的其他进程，或复位 NPU",
)
_RESTORE_SOFTWARE = (
    "restore the driver, CANN and packages that it last worked with",
    "恢复此前正常服务时的驱动、CANN 和软件包",
)
_FIND_LATE_RANK = (
    "look for a rank that is late, and test its disks and the NPUs' network",
    "排查启动较慢的 rank，并检查其磁盘和 NPU 网络",
)

PORT_IN_USE = KnownError(
    "port-in-use",
    "EJ0003 EI0019 EI0020",
    "address already in use|EADDRINUSE|(?:already been|been already) bound|bound already",
    ("a port of vLLM or HCCL is in use", "vLLM 或 HCCL 的端口已被占用"),
    (
        "stop the process that uses it, or move HCCL's ports with HCCL_IF_BASE_PORT and HCCL_NPU_SOCKET_PORT_RANGE",
        "结束占用端口的进程，或通过 HCCL_IF_BASE_PORT 和 HCCL_NPU_SOCKET_PORT_RANGE 更换 HCCL 的端口",
    ),
)
PROCESS_DIED = KnownError(
    "process-died",
    "",
    "died unexpectedly|died with exit code",
    ("a process of the rank exited without a message", "该 rank 的某个进程未输出任何信息即退出"),
    ("look in the kernel's log for a kill or a crash", "在内核日志中查找进程被终止或崩溃的记录"),
)
CACHE_COPY = KnownError(
    "cache-copy",
    "",
    r"Layerwise (?:transfer|multi-group KV load) failed|KVCacheStore\w+ failed during asynchronous transfer"
    r"|Mooncake offload failed|MemCache (?:copy|publication|allocation/read lease) failed|MemCache\w+Error",
    ("a copy to or from the KV pool failed, and the engine cannot do without it", "KV 池读写失败，引擎无法继续运行"),
    ("check the pool's master, its free memory and its network", "检查 KV 池的 master、剩余内存和网络"),
)
UNEQUAL_WEIGHTS = KnownError(
    "unequal-weights",
    "",
    "^yrnode: the KV blocks of prefill are refused: its weights differ",
    ("prefill and decode have loaded different weights", "prefill 与 decode 加载的权重不一致"),
    (
        "give both the same files, and restart the group that still has the old ones",
        "为两者提供相同的权重文件，并重启仍在使用旧权重的组",
    ),
)
NATIVE_CRASH = KnownError(
    "native-crash",
    "",
    r"Segfault encountered|Segmentation fault|Fatal Python error|terminate called after|Bus error|Illegal instruction"
    r"|\bSIG(?:SEGV|BUS|ILL|ABRT|FPE)\b|double free|corrupted (?:size|double)|\b(?:free|malloc)\(\): |stack smashing"
    r"|Check failed: ",
    ("native code crashed", "原生代码崩溃"),
    (
        "check that the versions of the driver, CANN and torch_npu match, and report the stack in the log",
        "确认驱动、CANN 与 torch_npu 的版本配套，并上报日志中的调用栈",
    ),
)
START_REJECTED = KnownError(
    "start-rejected",
    "",
    r"\b(?:Value|Key|Type|Index|Attribute|Assertion|NotImplemented|Validation|Syntax|Name|ZeroDivision)Error\b"
    r"|CompilationError|torch\._dynamo\.exc\.",
    ("vLLM cannot start with this model and these arguments", "vLLM 无法以当前模型和参数启动"),
    (
        "fix the setting named in the exception, or install a vLLM release that supports the model",
        "按异常信息修正配置，或安装支持该模型的版本",
    ),
    prevents_start=True,
)
"""These exceptions do not depend on timing or on the host. While a rank serves, a request may cause them."""

_TABLE = (
    PORT_IN_USE,
    CACHE_COPY,
    UNEQUAL_WEIGHTS,
    KnownError(
        "cache-client",
        "",
        r"TypeError: (?:Hetero|KV)Client\b",
        ("vllm-ascend cannot create the client of this datasystem", "vllm-ascend 无法创建当前 datasystem 的客户端"),
        (
            f"use {TESTED_CACHE_RELEASES[0]}; yrnode check shows the installed releases",
            f"请使用 {TESTED_CACHE_RELEASES[1]}；yrnode check 会列出已安装的版本",
        ),
        prevents_start=True,
    ),
    KnownError(
        "cache-connection",
        "",
        r"cannot connect to its worker|RuntimeError: code: \[RPC (?:unavailable|peer dead)\]",
        ("the rank cannot connect to its cache worker", "该 rank 无法连接其缓存 worker"),
        (
            "check that the worker runs, and with the ranks' datasystem: 0.10 and 0.8 cannot be mixed",
            "确认 worker 正在运行，且与 rank 使用同一版本的 datasystem：0.10 与 0.8 不能混用",
        ),
    ),
    KnownError(
        "memory-fault",
        "507053 507054",
        r"multi.bit ECC|\bUCE error",
        ("the NPU's memory has an error that cannot be corrected", "NPU 内存出现不可纠正的错误"),
        (
            "read the ECC counters with npu-smi, and take the NPU out of service at the second error",
            "用 npu-smi 查看 ECC 计数，第二次出现时停用该 NPU",
        ),
        prevents_start=True,
        is_hardware=True,
    ),
    KnownError(
        "hccl-buffer",
        "",
        r"HCCL_BUFFSIZE\W+(?:is\W+)?too small|NEEDED_HCCL_BUFFSIZE",
        ("HCCL's buffer is too small for this batch size", "HCCL 缓冲区不足以容纳当前批大小"),
        (
            "raise HCCL_BUFFSIZE in the group's env to the size that the log names",
            "在该组的 env 中将 HCCL_BUFFSIZE 调至日志给出的大小",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "driver-version",
        "",
        r"requires HDK \d",
        ("a setting of this rank needs a newer NPU driver", "该 rank 的某项配置需要更新版本的 NPU 驱动"),
        (
            "install the HDK that the log names, or remove that setting, such as the store of a decode group",
            "安装日志给出的 HDK 版本，或去掉该配置，例如 decode 组的 ascend_store",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "npu-port-down",
        "EJ0002",
        r"network port is down|link status\W+down",
        ("the network port of an NPU is down", "NPU 的网口处于 down 状态"),
        (
            "read its link with hccn_tool, and check the cable, the optical module and the switch",
            "用 hccn_tool 查看链路状态，并检查线缆、光模块和交换机",
        ),
        prevents_start=True,
        is_hardware=True,
    ),
    KnownError(
        "kernel-buffer",
        "",
        r"\b(?:ub|cbuf|cc) overflow",
        ("a Triton kernel does not fit into the NPU's buffer", "Triton 算子超出 NPU 的片上缓冲区"),
        (
            "install the triton-ascend that vllm-ascend needs, or disable the feature that uses this kernel",
            "安装与当前 vllm-ascend 配套的 triton-ascend，或关闭使用该算子的特性",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "hccl-memory",
        "",
        r"allocate resource ?\[(?:qp|\w*mem\w*)\]",
        ("HCCL has no memory for its connections to other ranks", "HCCL 没有足够的内存与其他 rank 建链"),
        (
            "lower gpu-memory-utilization or HCCL_BUFFSIZE, or use fewer ranks in the group",
            "调低 gpu-memory-utilization 或 HCCL_BUFFSIZE，或减少该组的 rank 数",
        ),
        prevents_start=True,
        host_cure=_FREE_NPUS,
    ),
    KnownError(
        "npu-streams",
        "207005 207008",
        r"Alloc sq cq fail|stream resources? (?:is|are) insufficient|insufficient.stream.resources"
        r"|allocate resource ?\[stream",
        ("the NPU has no streams left, usually because of too many graphs", "NPU 的流资源耗尽，通常是捕获的图过多"),
        (
            "capture fewer sizes with cudagraph_capture_sizes in compilation-config, or set enforce-eager",
            "通过 compilation-config 的 cudagraph_capture_sizes 减少捕获的图，或设置 enforce-eager",
        ),
        prevents_start=True,
        host_cure=_FREE_NPUS,
    ),
    KnownError(
        "kv-cache-size",
        "",
        "KV cache is needed|No available memory for the cache blocks|can be stored in KV cache",
        ("the KV cache has no room for one request of the maximum length", "KV cache 容纳不下一个最大长度的请求"),
        (
            "lower max-model-len, raise gpu-memory-utilization, or give the rank more NPUs",
            "调低 max-model-len、调高 gpu-memory-utilization，或为该 rank 分配更多 NPU",
        ),
        prevents_start=True,
        host_cure=_FREE_NPUS,
    ),
    KnownError(
        "npu-memory",
        "207001 EL0004 EI0011",
        "(?:NPU|CUDA|device) out of memory|OutOfMemoryError",
        ("the NPU's memory is too small for the model and its batches", "NPU 内存不足以容纳模型及其批次"),
        (
            "lower gpu-memory-utilization or max-num-batched-tokens; if the weights do not fit, use more NPUs",
            "调低 gpu-memory-utilization 或 max-num-batched-tokens；若权重放不下，请使用更多 NPU",
        ),
        prevents_start=True,
        host_cure=_FREE_NPUS,
    ),
    KnownError(
        "hccl-resources",
        "EI0007",
        "",
        ("HCCL ran out of an NPU resource, which the log names", "HCCL 申请 NPU 资源失败，资源类型见日志"),
        (
            "stop other processes on this NPU, capture fewer graphs, or lower gpu-memory-utilization",
            "结束该 NPU 上的其他进程、减少捕获的图，或调低 gpu-memory-utilization",
        ),
        prevents_start=True,
        host_cure=_FREE_NPUS,
    ),
    KnownError(
        "hccl-settings",
        "EI0001 EI0004 EI0005 EI0008 EI0014 EI0016 EI0017",
        "",
        ("a setting of HCCL is invalid, or differs between the ranks", "HCCL 配置无效，或各 rank 的配置不一致"),
        (
            "use the same CANN, HCCL variables and rank table on all nodes, and correct the value that the log names",
            "在所有节点上使用相同的 CANN、HCCL 环境变量和 rank table，并修正日志指出的值",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "hccl-leftover",
        "EJ0001",
        "",
        ("a previous process still uses the NPU's communication service", "之前的进程仍在占用 NPU 的通信服务"),
        ("stop the processes that npu-smi info lists for this NPU", "结束 npu-smi info 列出的该 NPU 上的进程"),
    ),
    KnownError(
        "hccl-connect",
        "EI0006 EI0009 EI0015",
        "",
        ("HCCL could not connect to another rank", "HCCL 无法与其他 rank 建链"),
        (
            "check that all ranks start, and test the NPUs' network with hccn_tool; for a slow rank, raise "
            "HCCL_CONNECT_TIMEOUT",
            "确认所有 rank 均已启动，并用 hccn_tool 检查 NPU 网络；若个别 rank 启动较慢，调大 HCCL_CONNECT_TIMEOUT",
        ),
        is_victim=True,
        host_cure=_FIND_LATE_RANK,
    ),
    KnownError(
        "hccl-timeout",
        "EI0002",
        "collective operation timeout|notify wait timeout|hccl fftsplus task timeout",
        ("HCCL waited too long for another rank", "HCCL 等待其他 rank 超时"),
        ("look for the rank with a different error, or with none", "排查报错不同或没有报错的 rank"),
        is_victim=True,
    ),
    KnownError(
        "npu-link",
        "507056 EI0012 EI0013 EI0018",
        "HCCS LINK ERROR|error cqe",
        ("the link to another NPU broke, or its process exited", "与其他 NPU 的链路中断，或对端进程已退出"),
        (
            "check the other ranks, then read the history of the link with hccn_tool",
            "先排查其他 rank，再用 hccn_tool 查看链路的历史状态",
        ),
        is_victim=True,
    ),
    KnownError(
        "peer-memory",
        "507055 507057",
        "SUSPECT REMOTE ERROR",
        ("an access to the memory of another NPU failed", "访问其他 NPU 的内存失败"),
        ("check the other ranks and the health of their NPUs first", "先检查其他 rank 及其 NPU 的健康状态"),
        is_victim=True,
    ),
    KnownError(
        "npu-timeout",
        "507014 507034 507046 507048",
        "",
        ("a task on the NPU timed out, often while it waited for another rank", "NPU 任务超时，多因等待其他 rank"),
        (
            "look for the rank with a different error; without one, check this NPU with npu-smi",
            "排查报错不同的 rank；若没有，用 npu-smi 检查该 NPU",
        ),
        is_victim=True,
    ),
    KnownError(
        "device-id",
        "107001",
        "Invalid device (?:ID|ordinal)|local rank .{0,20}out of bounds|larger than the number of available",
        ("the rank names an NPU that does not exist", "该 rank 指定的 NPU 不存在"),
        (
            "correct the node's devices or the group's tensor_parallel, and pass all NPUs to the container",
            "修正节点的 devices 或该组的 tensor_parallel，并将所有 NPU 挂载到容器",
        ),
        prevents_start=True,
        host_cure=(
            "check that npu-smi info and the container still show all NPUs",
            "确认 npu-smi info 和容器中仍能看到所有 NPU",
        ),
    ),
    KnownError(
        "device-unavailable",
        "107002 507010 507033 507899",
        "",
        ("the NPU cannot be opened, or its driver does not respond", "无法打开 NPU，或其驱动无响应"),
        (
            "check its health with npu-smi, that no other container has it, and that the driver fits CANN; then "
            "reset it",
            "用 npu-smi 检查健康状态，确认未被其他容器占用且驱动与 CANN 配套；仍无效则复位该 NPU",
        ),
        prevents_start=True,
        is_hardware=True,
    ),
    KnownError(
        "npu-exception",
        "507011 507013 507015 507018 507035",
        "",
        ("a computation or a copy failed on the NPU", "NPU 上的计算或拷贝失败"),
        (
            "suspect the hardware if it is always the same NPU, and otherwise a CANN operator or a request; "
            "CANN's log in ascend/log has the details",
            "查看 ascend/log 中的 CANN 日志：总是同一个 NPU 则怀疑硬件，否则怀疑算子或请求",
        ),
    ),
    KnownError(
        "npu-operator",
        "161001 161002 561002 561003 EZ1001",
        r"\baclnn\w+",
        ("a CANN operator is missing, or rejects its input", "CANN 算子缺失，或不支持当前输入"),
        (
            "install the CANN and kernels that vllm-ascend needs, and check that it supports the model on this NPU",
            "安装与当前 vllm-ascend 配套的 CANN 和算子包，并确认该 NPU 支持此模型",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "library",
        "",
        "shared object|undefined symbol|Could not load this library|static TLS block|ImportError"
        "|ModuleNotFoundError|Failed to infer device type",
        ("a library or a Python package is missing, or has the wrong version", "缺少库或 Python 包，或其版本不配套"),
        (
            "install it, and list the set_env.sh of CANN and of NNAL in env_from",
            "安装配套版本，并在 env_from 中列出 CANN 和 NNAL 的 set_env.sh",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "architecture",
        "",
        "not recognize this architecture|Model architectures .{0,200}(?:not supported|failed to be inspected)"
        "|trust_remote_code=True",
        ("the installed vLLM or transformers does not know the model", "已安装的 vLLM 或 transformers 不支持该模型"),
        (
            "install releases that support it, or set trust-remote-code if the model brings its own code",
            "安装支持该模型的版本；若模型自带代码，请设置 trust-remote-code",
        ),
        prevents_start=True,
        host_cure=_RESTORE_SOFTWARE,
    ),
    KnownError(
        "model-files",
        "",
        "Repo id must|Invalid repository ID|not a local folder|Can't load (?:the conf|tokenizer)|SafetensorError"
        r"|Cannot find any model weights|No such file.{0,300}\.(?:safetensors|json)|not appear to have a file",
        ("files of the model are missing or damaged", "模型文件缺失或损坏"),
        (
            "correct the group's model, or mount or copy the complete directory",
            "修正该组的 model，或挂载、复制完整的模型目录",
        ),
        prevents_start=True,
        host_cure=("check the mount and the file that the error names", "检查报错所指的文件及其挂载点"),
    ),
    KnownError(
        "network-interface",
        "",
        "Unable to find (?:address|interface) for|Cannot assign requested address",
        (
            "the rank names an interface or an address that this node does not have",
            "该 rank 使用了本节点没有的网卡或地址",
        ),
        (
            "correct the node's address, or GLOO_SOCKET_IFNAME and HCCL_SOCKET_IFNAME",
            "修正节点的 address，或 GLOO_SOCKET_IFNAME 和 HCCL_SOCKET_IFNAME",
        ),
        prevents_start=True,
        host_cure=("restore that interface and its address", "恢复该网卡及其地址"),
    ),
    KnownError(
        "lost-peer",
        "",
        r"Connection (?:closed|reset) by peer|gloo.{0,200}(?:timed out|timeout|read error|connect|closed)|TCPStore"
        r"|Dist(?:Store|Network)Error|client socket has timed out|response from front-end|DP Coordinator"
        r"|remote process exited",
        ("the connection to another rank was lost or timed out", "与其他 rank 的连接中断或超时"),
        (
            "read the logs of the other ranks, and check the network between the nodes",
            "查看其他 rank 的日志，并检查节点间的网络",
        ),
        is_victim=True,
    ),
    KnownError(
        "engine-timeout",
        "",
        "Timed out waiting for (?:new )?engine",
        ("the engines did not start in time, or waited for another rank", "引擎未能按时启动，或在等待其他 rank"),
        (
            "check that all ranks start; for a large model, raise VLLM_ENGINE_READY_TIMEOUT_S",
            "确认所有 rank 均已启动；若模型较大，调大 VLLM_ENGINE_READY_TIMEOUT_S",
        ),
        is_victim=True,
        host_cure=_FIND_LATE_RANK,
    ),
    KnownError(
        "step-timeout",
        "",
        r"RPC call to \w+ timed out",
        ("a worker did not finish its step, or waited for another rank", "worker 未能完成当前步，或在等待其他 rank"),
        (
            "look for the rank with a different error; for long steps, raise VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS",
            "排查报错不同的 rank；若单步确实耗时较长，调大 VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS",
        ),
        is_victim=True,
        host_cure=_FIND_LATE_RANK,
    ),
    NATIVE_CRASH,
    PROCESS_DIED,
)
"""The first match counts, so a reason precedes the general codes that it comes with."""
KNOWN_ERRORS = {error.name: error for error in (*_TABLE, START_REJECTED)}

_EXCEPTION = re.compile(r"(?:Error|Exception)\b|^[\w.]*[A-Z][a-z]\w*(?:[:;]|$)|error code|\bE[A-Z]\d{4}\b")
_CONSEQUENCE = re.compile(
    r"EngineDeadError|EngineGenerateError|Executor failed|(?:core|WorkerProc) initialization failed"
    r"|^RuntimeError: (?:cancelled|unexpected error|cannot schedule new futures)"
    r"|^[\w.]*(?:CancelledError|KeyboardInterrupt|SystemExit|EOFError|BrokenPipeError)\b"
)


def find_known_error(text: str) -> KnownError | None:
    return next((error for error in _TABLE if error.pattern.search(text)), None)


def find_table_order(text: str, limit: int = len(_TABLE)) -> int:
    """Return the position of the first known error that the text has, or `limit` if none comes before that."""
    return next((order for order, error in enumerate(_TABLE[:limit]) if error.pattern.search(text)), limit)


def is_consequence(text: str) -> bool:
    """Whether the exception shows only that another process of the same rank has failed."""
    return _CONSEQUENCE.search(text) is not None


def name_error(text: str, is_start: bool = False) -> str:
    """Return the name of the error in a line of a rank's output. Empty if the line has none."""
    if known := find_known_error(text):
        return known.name
    if is_consequence(text) or not _EXCEPTION.search(text):
        return ""
    return START_REJECTED.name if is_start and START_REJECTED.pattern.search(text) else OTHER_ERROR


def is_victim(name: str) -> bool:
    return name in KNOWN_ERRORS and KNOWN_ERRORS[name].is_victim
