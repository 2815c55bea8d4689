"""Bytes become the text that was saved, or are refused with the cause."""

import pytest

from paropt_hpc._util.text_decoding import decode, encoding_of
from paropt_hpc.errors import DataError

TEXT = "size,stage\n1,小\n2,成\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_unicode_is_read_and_can_be_written_back(encoding, mark):
    content = (mark + TEXT).encode(encoding)
    assert (decode(content, "t"), encoding_of(content)) == (mark + TEXT, encoding)


def test_a_code_page_must_be_named():
    content = TEXT.encode("shift_jis")
    assert decode(content, "t", encoding_of(content, "shift_jis")) == TEXT
    with pytest.raises(DataError, match=r"t, line 2: '1,.x8f.xac' .* UTF-8, or .* data\.encoding"):
        decode(content, "t", setting="data.encoding")
    with pytest.raises(DataError, match=r"line 2: .* is not in the encoding CP1252"):
        decode(content, "t", "cp1252")


def test_a_mark_overrules_the_name():
    assert encoding_of(TEXT.encode("utf-8-sig"), "cp1252") == "utf-8"


@pytest.mark.parametrize("name", ["western", "hex", "a\0"])
def test_a_name_that_is_no_encoding(name):
    with pytest.raises(DataError, match=r"run\.encoding must be an encoding"):
        decode(b"1", "t", name, setting="run.encoding")
