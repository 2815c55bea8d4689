"""The site's pages for the examples, the templates and the changelog show today's files."""

import re

from code_blocks import PAGES, ROOT
from generators import outside

DOCS, SHOWN = outside.DOCS, outside.shown_files()


def on_site(name):
    return outside.on_site(DOCS / name, (DOCS / name).read_text(encoding="utf-8"), SHOWN)


def test_a_page_has_its_file_with_links_from_its_own_folder():
    assert "\n## 0.8.0 " in on_site("changelog.md")
    assert "](path:../benchmarks/README.md)" in on_site("changelog.md")
    assert "](../examples/ddp.py)" in on_site("examples.md")
    assert "](jobs.md#job-arrays)" in on_site("slurm/templates.md")


def test_the_page_of_templates_has_their_text():
    assert (ROOT / "slurm/train.sbatch").read_text() in on_site("slurm/templates.md")


def test_a_link_to_a_shown_file_leads_to_its_page():
    text = "[a](../../examples/README.md#plugins), [b](#here), [c](https://example.org/a.md)"
    expected = text.replace("../../examples/README.md", "../examples.md")
    assert outside.on_site(DOCS / "mpi/page.md", text, SHOWN) == expected


def test_links_to_the_further_results_open_a_page():
    assert "](../_static/race.svg)" in on_site("benchmarks/further-results.md")
    assert "](further-results.md#time-to-loss)" in on_site("benchmarks/training.md")
    names = [page.relative_to(DOCS) for page in PAGES if page.is_relative_to(DOCS)]
    assert [name for name in names if re.search(r"\(path:[^)]*results/README", on_site(name))] == []


def test_every_relative_link_names_a_file():
    pages = [*PAGES, *SHOWN.values(), ROOT / "csrc/README.md"]
    links = [(page, one) for page in pages for one in outside.LINK.findall(page.read_text("utf-8"))]
    assert [(page.name, one) for page, one in links if not (page.parent / one).exists()] == []
