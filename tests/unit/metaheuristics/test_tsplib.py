import gzip
import random

import numpy as np
import pytest

from paropt_hpc._util import affinity
from paropt_hpc.errors import ConfigError, DataError
from paropt_hpc.metaheuristics.objectives.tsplib import read_tsplib
from paropt_hpc.runs import memory_check

SQUARE = """NAME: square
TYPE : TSP
DIMENSION: 4
EDGE_WEIGHT_TYPE : {kind}
NODE_COORD_SECTION
1 0.0 0.0
2 0 3e0
3 4 3
 4 4 0
EOF
"""


@pytest.mark.parametrize(
    ("kind", "diagonal"),
    [("EUC_2D", 5), ("CEIL_2D", 5), ("MAN_2D", 7), ("MAX_2D", 4), ("ATT", 2)],
)
def test_distances_of_coordinates(tmp_path, kind, diagonal):
    path = tmp_path / "square.tsp"
    path.write_text(SQUARE.format(kind=kind))
    tour = read_tsplib(path)
    assert tour.name == "square"
    assert tour.distances[0, 2] == tour.distances[3, 1] == diagonal
    assert (np.diag(tour.distances) == 0).all()
    assert tour.space.dimension == 4
    around, across = [0.0, 1, 2, 3], [0.0, 2, 1, 3]
    lengths = tour(np.array([around, across, np.roll(around, 1)]))
    d = tour.distances
    assert lengths[0] == lengths[2] == d[0, 1] + d[1, 2] + d[2, 3] + d[3, 0]
    assert lengths[1] == d[0, 2] + d[2, 1] + d[1, 3] + d[3, 0]


def test_rounding_is_to_the_nearest(tmp_path):
    path = tmp_path / "t.tsp"
    path.write_text(SQUARE.format(kind="EUC_2D").replace("4 4 0", "4 4.5 0"))
    assert read_tsplib(path).distances[0, 3] == 5  # 4.5 up


def test_geographical_distances(tmp_path):
    """Two cities of TSPLIB's burma14, by its documented formula."""
    path = tmp_path / "geo.tsp"
    path.write_text(
        "DIMENSION: 2\nEDGE_WEIGHT_TYPE: GEO\nNODE_COORD_SECTION\n1 16.47 96.10\n2 16.47 94.44\n"
    )
    assert read_tsplib(path).distances[0, 1] == 153


MATRIX = np.array([[0.0, 1, 2, 3], [1, 0, 4, 5], [2, 4, 0, 6], [3, 5, 6, 0]])
FORMS = {
    "FULL_MATRIX": MATRIX.ravel(),
    "UPPER_ROW": [1, 2, 3, 4, 5, 6],
    "LOWER_ROW": [1, 2, 4, 3, 5, 6],
    "UPPER_DIAG_ROW": [0, 1, 2, 3, 0, 4, 5, 0, 6, 0],
    "LOWER_DIAG_ROW": [0, 1, 0, 2, 4, 0, 3, 5, 6, 0],
    "UPPER_COL": [1, 2, 4, 3, 5, 6],
    "LOWER_COL": [1, 2, 3, 4, 5, 6],
    "UPPER_DIAG_COL": [0, 1, 0, 2, 4, 0, 3, 5, 6, 0],
    "LOWER_DIAG_COL": [0, 1, 2, 3, 0, 4, 5, 0, 6, 0],
}


@pytest.mark.parametrize("form", FORMS)
def test_matrices(tmp_path, form):
    path = tmp_path / "m.tsp"
    numbers = " ".join(str(int(number)) for number in FORMS[form])
    path.write_text(
        f"DIMENSION: 4\nEDGE_WEIGHT_TYPE: EXPLICIT\nEDGE_WEIGHT_FORMAT: {form}\n"
        f"EDGE_WEIGHT_SECTION\n{numbers}\nEOF\n"
    )
    assert np.array_equal(read_tsplib(path).distances, MATRIX)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no 'DIMENSION'"),
        (
            "DIMENSION: 3\nEDGE_WEIGHT_TYPE: XRAY1\nNODE_COORD_SECTION\n1 0 0\n2 0 0\n3 0 0\n",
            "XRAY1",
        ),
        ("DIMENSION: 3\nEDGE_WEIGHT_TYPE: EUC_2D\nNODE_COORD_SECTION\n1 0 0\n2 0\n", "not a valid"),
        ("DIMENSION: x\nEDGE_WEIGHT_TYPE: EUC_2D\n", "not a valid"),
        ("DIMENSION: 3\nEDGE_WEIGHT_TYPE: EXPLICIT\nEDGE_WEIGHT_SECTION\n1 2\n", "expected 9"),
    ],
)
def test_damaged_files_are_refused(tmp_path, text, message):
    path = tmp_path / "bad.tsp"
    path.write_text(text)
    with pytest.raises(DataError, match=message):
        read_tsplib(path)
    with pytest.raises(DataError, match="cannot read"):
        read_tsplib(tmp_path / "none.tsp")


CLEAN = SQUARE.format(kind="EUC_2D")
SAVED = {
    "byte order mark": CLEAN.partition("TSP\n")[2].encode("utf-8-sig"),
    "UTF-16": CLEAN.encode("utf-16"),
    "Latin-1": f"COMMENT: Grötschel\n{CLEAN}".encode("latin-1"),
    "Windows": CLEAN.replace("\n", " \r\n\r\n").encode(),
    "gzip": gzip.compress(CLEAN.encode()),
    "lower case": CLEAN.lower().encode(),
    "tabs, no colons": CLEAN.replace(":", "").replace(" ", "\t").encode(),
    "no end": CLEAN.removesuffix("\nEOF\n").encode(),
    "notes": f"4 towns\n{CLEAN}best: 14\n1 2 3 4".replace("3e0", "3 # depot").encode(),
    "remark": CLEAN.replace("TSP", "TSP (by hand)").encode(),
}


@pytest.mark.parametrize("form", SAVED)
def test_files_as_people_save_them(tmp_path, form):
    (tmp_path / "t").write_bytes(SAVED[form])
    distances = read_tsplib(tmp_path / "t").distances
    assert distances.tolist() == [[0, 3, 5, 4], [3, 0, 4, 5], [5, 4, 0, 3], [4, 5, 3, 0]]


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ("3e0", "3,0", "line 7 has '3,0'"),
        ("3e0", "nan", "line 7 has 'nan'"),
        ("3e0", "inf", "line 7 must have .* finite"),
        ("3e0", "3 1", "line 7 must have .* 2 finite"),
        ("3 4 3", "2 4 3", "line 8 repeats city 2"),
        ("N: 4", "N: 2", "4 cities, but its DIMENSION is 2"),
        ("N: 4", "N: 4000000000", "4 cities"),
        ("TSP", "CVRP", "must be TSP or ATSP"),
        ("EOF", "FIXED_EDGES_SECTION\n1 3\n-1", "fixed edges"),
        ("EOF", "DIMENSION: 5", "line 10 has a second DIMENSION"),
    ],
)
def test_what_would_be_another_problem_is_refused(tmp_path, right, wrong, message):
    (tmp_path / "t").write_text(CLEAN.replace(right, wrong))
    with pytest.raises(DataError, match=message):
        read_tsplib(tmp_path / "t")


def test_three_coordinates(tmp_path):
    text = "DIMENSION: 2\nEDGE_WEIGHT_TYPE: EUC_3D\nNODE_COORD_SECTION\n1 0 0 0\n2 2 3 -6"
    (tmp_path / "t").write_text(text)
    assert read_tsplib(tmp_path / "t").distances[0, 1] == 7


@pytest.mark.medium
def test_fuzzed_files_are_read_or_refused(tmp_path):
    rng, read = random.Random(0), 0
    matrix = b"DIMENSION: 2\nEDGE_WEIGHT_TYPE: EXPLICIT\nEDGE_WEIGHT_SECTION\n0 1\n2 0"
    for _ in range(1000):
        data = bytearray(rng.choice([*SAVED.values(), matrix]))
        at = rng.randrange(len(data))
        data[at : at + rng.randrange(4)] = rng.choices(b"019e-.,: \n\0\xff", k=rng.randrange(4))
        (tmp_path / "t").write_bytes(data)
        try:
            assert np.isfinite(read_tsplib(tmp_path / "t").distances).all()
        except DataError:
            continue
        read += 1
    assert 100 < read < 900


def test_the_memory_of_the_other_ranks_only_warns(tmp_path, monkeypatch, caplog):
    def warnings_with(limit):
        monkeypatch.setattr(memory_check, "memory_limit", lambda: limit)
        read_tsplib(path)
        return caplog.text.count("on each of 3 ranks")

    (path := tmp_path / "square.tsp").write_text(SQUARE.format(kind="EUC_2D"))
    monkeypatch.setattr(affinity, "local_sizes", {1, 3})
    assert [*map(warnings_with, [3 * 128, 128, 128])] == [0, 1, 1]
    with pytest.raises(ConfigError):
        warnings_with(127)
