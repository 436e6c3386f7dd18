#!/bin/bash
# Turn the vLLM for CPUs in DIR/venv into the lab of the tests: add NIXL, a plug-in and tiny random models.
# usage: make vllm-lab      then: . .vllm/env.sh; vllm serve $MODELS/tiny-dense $COMMON
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
dir=$(cd "$1" && pwd)
cd "$dir"
# NIXL moves KV blocks between two ranks. Over TCP, it needs none of the CUDA packages that it requires.
venv/bin/pip install -q --no-deps nixl==1.6.0 nixl-cu12==1.6.0
cp -r "$here/vllm_cpu_dp_plugin" plugin
venv/bin/pip install -q --no-deps --no-build-isolation ./plugin
venv/bin/python "$here/make_tiny_model.py" "$dir/models"
cat > env.sh <<S
export HF_HUB_OFFLINE=1 TRANSFORMERS_OFFLINE=1 VLLM_NO_USAGE_STATS=1 DO_NOT_TRACK=1
export VLLM_CPU_KVCACHE_SPACE=1 VLLM_CPU_OMP_THREADS_BIND=nobind OMP_NUM_THREADS=1
export VLLM_HOST_IP=127.0.0.1 GLOO_SOCKET_IFNAME=lo TP_SOCKET_IFNAME=lo VLLM_LOOPBACK_IP=127.0.0.1
export TORCHINDUCTOR_CACHE_DIR=$dir/inductor VLLM_CACHE_ROOT=$dir/cache PYTHONHASHSEED=0
# Otherwise the ranks of each test would compile all modules again.
export PYTHONPYCACHEPREFIX=$dir/bytecode
export PATH=$dir/venv/bin:\$PATH MODELS=$dir/models
# float32: bfloat16 dies of SIGILL on some virtual machines. No --enable-expert-parallel on a CPU.
export COMMON="--max-model-len 512 --max-num-seqs 4 --max-num-batched-tokens 512 --enforce-eager --dtype float32 --served-model-name tiny"
S
rm -rf plugin
echo "ready: . $dir/env.sh"
