"""The files that the CA writes."""

import errno
import os
import stat
from unittest.mock import Mock

import pytest

from yrnode.programs.etcd.certificate_authority import issue_certificates


@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "No space left on device")], ids=repr)
def test_a_failed_write_leaves_no_copy_of_a_key(tmp_path, monkeypatch, error):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=error))
    with pytest.raises(type(error)):
        issue_certificates(tmp_path, {})
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("umask", [0, 0o077])
def test_modes_depend_neither_on_the_umask_nor_on_leftovers(tmp_path, umask):
    before = os.umask(umask)
    try:
        (tmp_path / ".ca.key.new").touch()
        issue_certificates(tmp_path, {"n0": ["10.0.0.1"]})
    finally:
        os.umask(before)
    modes = {(file.suffix, stat.S_IMODE(file.stat().st_mode)) for file in tmp_path.rglob("*.*")}
    assert modes == {(".key", 0o600), (".crt", 0o644)}
