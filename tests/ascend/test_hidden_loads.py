"""With the datasystem, a failed load that vllm-ascend hides from its scheduler still fails its request."""

import shutil
import signal

import pytest

from tests.ascend.failed_load import check_failed_load
from tests.support.ascend import WITHOUT_BACKEND, create_lab, find_installation
from tests.support.ascend_releases import WITH_STORE
from tests.support.block_cluster import RIGHT, TWO_WORKERS, A, block_cluster, count_results

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.timeout(1200)]
STORE = "vllm_ascend/distributed/kv_transfer/kv_pool/ascend_store"


@pytest.mark.releases(*WITH_STORE)
def test_a_failed_load_of_a_hybrid_model_gives_no_wrong_response(lab):
    models = {f"groups.{group}.model": str(lab.get_model("hybrid")) for group in "ab"}
    with block_cluster(lab, TWO_WORKERS | models) as cluster:
        ranks = cluster.nodes.pids("rank")
        check_failed_load(cluster, "copy-in.1", "")
        cluster.wait_for_free_blocks()
        assert cluster.nodes.pids("rank") == ranks


def add_backend(lab):
    """Give 0.18 the backend of the next release, as openYuanrong's patches give it an earlier form of that file."""
    source = next(find_installation(WITH_STORE[0]).glob(f"lib/*/site-packages/{STORE}/backend/yuanrong_backend.py"))
    shutil.copy(source, lab.site_packages / STORE / "backend")
    entry = {"name": "YuanrongBackend", "path": f"{STORE}/backend/yuanrong_backend".replace("/", ".")}
    with (lab.site_packages / STORE / "pool_worker.py").open("a") as worker:
        worker.write(f'\nbackend_map["yuanrong"] = {entry!r}\n')


@pytest.mark.releases(WITHOUT_BACKEND)
def test_on_a_patched_early_release_a_full_cache_and_a_killed_worker_give_no_wrong_response(lab, tmp_path):
    patched = create_lab(lab.release, tmp_path)
    add_backend(patched)
    with block_cluster(patched, TWO_WORKERS) as cluster:
        ranks = cluster.nodes.pids("rank")
        check_failed_load(cluster, "copy-in.1", "")
        documents = [cluster.store(A, blocks=16) for _ in range(24)]
        with cluster.under_load(documents, tokens=4) as responses:
            with cluster.fault("copy-in", "sleep 1"):
                cluster.evict_blocks()
            cluster.wait_for_replacement("n0", cluster.signal_process("n0", signal.SIGKILL))
        assert count_results(responses) == {RIGHT: len(responses)}
        cluster.wait_until_shared()
        assert cluster.nodes.pids("rank") == ranks
