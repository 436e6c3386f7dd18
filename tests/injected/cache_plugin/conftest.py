from tests.programs.conftest import create_host

__all__ = ["create_host"]
