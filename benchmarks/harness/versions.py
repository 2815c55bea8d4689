"""The version of the code behind a result."""

from harness.results import Result

__all__ = ["version_of"]

# Some builds between two releases reported the earlier one's number. These are the measured commits
# of that kind, by the release that they led to. A build whose version ends in .dev0 needs no entry.
_LED_TO = {
    "0.5.0": "03c0e92 3a1a5e2 4b1c95c 831e8a1 b8197c0 c772fbd d8d7d6a",
    "0.6.0": "4d6d4f4c 88a501f e32e9f8",
    "0.7.0": "1e1e7cb4 3fde31d0 5f0091f5 70c48646 7245f46a b2b5423c b8b1c3f6 d0ce9fde e1060695",
    "0.8.0": "0b7d273e 17369632 5014d040 a432ed43 c935231f c9e717c7",
    "0.9.0": "19b9e746 1f5b028c 285fc574 5124ac40 9a69e778 a4c33664 a5ef414c",
    "0.10.0": "1b2083df 3538f888 6f5ec176 e5fe9654",
    "0.11.0": "18d81ec2 22864890 f291ab23",
    "0.12.0": "2e0952ab 66d3fee5",
    "0.18.0": "8bbe7590 e14b20d0",
}


def version_of(provenance: Result) -> str:
    """Return the version that was measured; a development build has the next one with .dev0."""
    for release, commits in _LED_TO.items():
        if provenance.get("commit") in commits.split():
            return f"{release}.dev0"
    return provenance["paropt"]
