"""The far end of ssh, on a host without yrnode. It needs only Python 3.7."""
