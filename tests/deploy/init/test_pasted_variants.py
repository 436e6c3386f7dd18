"""However an editor has saved the blocks, `yrnode init` writes the same file."""

import io
import re
import shlex

import pytest

from tests.deploy.init.test_init_roles import call_init, write_line  # noqa: F401  a fixture
from yrnode.cli.main import main
from yrnode.deploy.init.serve_line import read_serve_line

FLAGS = "--port $2 --data-parallel-size $3 \\\n    --data-parallel-rank $4 --tensor-parallel-size $7"
BLOCKS = [
    f"""# 节点
export LD_LIBRARY_PATH="$(python -c 'import a; print(a.__path__[0])'):$LD_LIBRARY_PATH"
export ASCEND_RT_VISIBLE_DEVICES=$1
{write_line(role)} \\
    {FLAGS}

python launch_online_dp.py --dp-address 192.0.2.1 \\
    {sizes} &
"""
    for role, sizes in (("producer", "--dp-size 1 --tp-size 8"), ("consumer", "--dp-size 2 --tp-size 4"))
]
VARIANTS = {
    "Windows": lambda text: text.replace("\n", "\r\n"),
    "old Mac": lambda text: text.replace("\n", "\r"),
    "mixed": lambda text: re.sub("\n(.*\n)", "\r\n\\1", text),
    "no last line end": lambda text: text.rstrip("\n"),
    "blank lines at the end": lambda text: text + "\n\n",
    "a line of spaces": lambda text: text.replace("\n\n", "\n   \n"),
    "spaces at line ends": lambda text: text.replace("\n", " \n"),
    "tabs at line ends": lambda text: text.replace("\n", "\t\n"),
    "byte order mark": lambda text: f"\ufeff{text}",
    "Markdown": lambda text: re.sub(r"(?s)(# 节点.*?)\n\n(python.*?&)", r"```bash\n\1\n```\n```\n\2\n```", text),
    "indented": lambda text: text.replace("\n", "\n    "),
}
OPTIONS = "--hosts a,b --prefill a"


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("is_stdin", [True, False])
def test_the_file_is_the_same(call_init, tmp_path, monkeypatch, variant, is_stdin):  # noqa: F811
    def pass_as_arguments(blocks):
        # "$(cat FILE)" removes only the line feeds at the end.
        done = call_init(OPTIONS + "".join(f" -- {shlex.quote(block.rstrip(chr(10)))}" for block in blocks))
        assert done.returncode == 0, done.stderr

    file = tmp_path / "c.yaml"
    pass_as_arguments(BLOCKS)
    expected = file.read_text()
    file.unlink()
    if is_stdin:
        text = VARIANTS[variant]("--\n".join(BLOCKS))
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
        assert main(["init", "--config", str(file), *OPTIONS.split(), "--", "-"]) == 0
    else:
        pass_as_arguments(map(VARIANTS[variant], BLOCKS))
    assert file.read_text() == expected


@pytest.mark.parametrize("end", ["", " &", " > log", " --x '1'", "\r\nwait", "\r\n"])
def test_the_rest_of_a_windows_line_end(end):
    text = f"export A=1\r\nvllm serve /m \\\r\n --seed 1{end}"
    assert read_serve_line([f"{text}\r"]) == read_serve_line([text.replace("\r", "")])
    assert read_serve_line(["vllm", "serve", "/m", "--seed", "1\r"]).args == {"seed": "1"}
