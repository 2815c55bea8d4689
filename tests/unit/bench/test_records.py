"""Results are JSON with one record on a line."""

import json

import pytest

from paropt_hpc.bench.output import json_text


def test_each_record_has_a_line():
    result = {"rows": [{"a": {"b": 1}}, {"a": 2}], "by": {"x": {"sizes": [1, 2]}}}
    assert json_text(result).splitlines() == [
        "{",
        ' "rows": [',
        '  {"a": {"b": 1}},',
        '  {"a": 2}',
        " ],",
        ' "by": {',
        '  "x": {"sizes": [1, 2]}',
        " }",
        "}",
    ]


def test_lists_are_records_too():
    lines = json_text({"by": {"pairs": [[1, 2], [3]], "n": 4}}).splitlines()
    assert lines[1:-1] == [
        ' "by": {',
        '  "pairs": [',
        "   [1, 2],",
        "   [3]",
        "  ],",
        '  "n": 4',
        " }",
    ]


@pytest.mark.parametrize(
    "result",
    [{}, {1: {None: {}}, "b": []}, {'"\n': ([float("nan")], "µ\n", -0.0, float("inf"), 2**70)}],
)
def test_it_parses_as_plain_json_does(result):
    assert json.dumps(json.loads(json_text(result))) == json.dumps(result)
