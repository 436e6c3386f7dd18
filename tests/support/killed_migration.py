"""Migrations that get SIGKILL. Each runs in a child process, and the first is killed at its first write, the second
at its second one, and so on. Prints how many were killed before one was complete.

    python -m tests.support.killed_migration disk DIRECTORY...
    python -m tests.support.killed_migration URL CLUSTER...
"""

import asyncio
import itertools
import os
import signal
import sys
from pathlib import Path

from yrnode.compat.migration.etcd import migrate_etcd
from yrnode.compat.migration.state_dir import migrate_state_dir
from yrnode.process.launch import InstanceOwner
from yrnode.store.etcd import Store
from yrnode.store.http_transport import HttpTransport
from yrnode.store.keys import ClusterKeys

CHANGES = ("os.mkdir", "os.rename", "os.remove", "os.rmdir", "os.truncate", "os.link", "os.chmod")


def create_owner(directory):
    return InstanceOwner("saved/n0", directory / "state", directory / "run")


def migrate_disk(directory, count_write):
    def observe(event, arguments):
        if event in CHANGES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            count_write()

    sys.addaudithook(observe)
    migrate_state_dir(create_owner(Path(directory)))


async def migrate_keys(url, cluster, count_write):
    class CountingStore(Store):
        async def txn(self, *arguments):
            count_write()
            result = await super().txn(*arguments)
            count_write()
            return result

    store = CountingStore(HttpTransport([url], timeout_s=60))
    await migrate_etcd(store, ClusterKeys(cluster))
    await store.close()


def run_child(where, target, fatal_write):
    writes = itertools.count()

    def count_write():
        if next(writes) == fatal_write:
            os.kill(os.getpid(), signal.SIGKILL)

    if where == "disk":
        migrate_disk(target, count_write)
    else:
        asyncio.run(migrate_keys(where, target, count_write))
    os._exit(0)


def main(where, *targets):
    for number, target in enumerate(targets):
        pid = os.fork()
        if not pid:
            run_child(where, target, number)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        if code != -signal.SIGKILL:
            print(number)
            return code
    return "there are more writes than targets"


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
