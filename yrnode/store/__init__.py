"""The client of etcd. `etcd.py` is what the other packages use; `connect.py` creates it."""
