"""Trace files as browsers, editors and shells save them."""

import gzip
import lzma

import pytest
from airports.trace import read_trace
from click.testing import CliRunner

from meshcache.cli import main

TEXT = "thé\nb b \n\nthé"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("file", "pack"), [("a.gz", bytes), ("a.txt", gzip.compress)])
def test_the_content_decides_the_format(tmp_path, file, pack, encoding):
    for newline in ("\n", "\r\n", "\r"):
        (tmp_path / file).write_bytes(
            pack(TEXT.replace("\n", newline).encode(encoding))
        )

        assert ["thé", "b b", "thé"] == read_trace(tmp_path / file)


def test_keys_in_a_legacy_encoding_stay_distinct(tmp_path):
    (tmp_path / "keys").write_text("thé\nthè\n", encoding="cp1252")

    assert 2 == len(set(read_trace(tmp_path / "keys")))


UNUSABLE = {
    "has no keys": b" \r\n",
    "truncated or damaged": gzip.compress(TEXT.encode())[:-9],
    "line 1 has binary data": lzma.compress(TEXT.encode(), preset=0),
    "line 2 has binary data": b"a\n\x01\0\0\0",
    "line 1 is too long": b"a," * 40_000,
}


@pytest.mark.parametrize("cause", UNUSABLE)
def test_the_demo_explains_an_unusable_file(tmp_path, cause):
    (tmp_path / "keys").write_bytes(UNUSABLE[cause])

    result = CliRunner().invoke(main, ["demo", "--trace", str(tmp_path / "keys")])

    assert 2 == result.exit_code
    assert cause in result.output
