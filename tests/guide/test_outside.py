"""The site's page for the changelog shows today's file."""

from code_blocks import PAGES, ROOT
from generators import outside

DOCS, SHOWN = outside.DOCS, outside.shown_files()


def on_site(name):
    return outside.on_site(DOCS / name, (DOCS / name).read_text(encoding="utf-8"), SHOWN)


def test_a_page_has_its_file_with_links_from_its_own_folder():
    assert "\n## 0.8.0 " in on_site("changelog.md")
    assert "](path:../benchmarks/README.md)" in on_site("changelog.md")


def test_a_link_to_a_shown_file_leads_to_its_page():
    text = "[a](../../CHANGELOG.md#plugins), [b](#here), [c](https://example.org/a.md)"
    expected = text.replace("../../CHANGELOG.md", "../changelog.md")
    assert outside.on_site(DOCS / "mpi/page.md", text, SHOWN) == expected


def test_no_page_links_to_the_stored_results():
    assert [page.name for page in PAGES if "results/README" in page.read_text("utf-8")] == []


def test_every_relative_link_names_a_file():
    folders = "csrc", "examples", "slurm", "benchmarks", "benchmarks/results"
    pages = [*PAGES, *SHOWN.values(), *(ROOT / name / "README.md" for name in folders)]
    links = [(page, one) for page in pages for one in outside.LINK.findall(page.read_text("utf-8"))]
    assert [(page.name, one) for page, one in links if not (page.parent / one).exists()] == []
