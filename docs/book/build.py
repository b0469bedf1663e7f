#!/usr/bin/env python3
"""Builds the book with mdBook, and adds llms.txt and llms-full.txt. Usage: build.py [OUT]

The pages lie all over the repository. mdBook gets a copy of them, and of the files that they link
to, at the same paths. So a link that works in a checkout also works in the book.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
DOCS = HERE.parent
ROOT = DOCS.parent
LINK = re.compile(r"\[([^\]]*)\]\(([^)\s]+)\)")
FILE_LINK = re.compile(r"""(?:\]\(|\bsrc="|^\[[^\]]+\]: )(?![a-z]+:)([^)"#\s]+)""", re.M)
CODE = re.compile(r"```.*?```|`[^`]*`", re.S)


def from_root(folder, link):
    return (folder / link).resolve().relative_to(ROOT)


def linked_files(pages):
    """The other files that the pages link to. Exits if a link or a page leads nowhere."""
    files, wrong = set(), []
    for page in pages:
        for link in FILE_LINK.findall(CODE.sub("", (ROOT / page).read_text())):
            path = from_root(ROOT / page.parent, link)
            if not (ROOT / path).is_file():
                wrong.append(f"{page} links to {link}, which is not a file")
            elif path.suffix != ".md":
                files.add(path)
            elif path not in pages:
                wrong.append(f"{page} links to {path}: add that to docs/SUMMARY.md")
    for path in (it.relative_to(ROOT) for it in DOCS.rglob("*.md") if it.name != "SUMMARY.md"):
        if path not in pages:
            wrong.append(f"{path} is not in the book: add it to docs/SUMMARY.md")
    if wrong:
        sys.exit("\n".join(wrong))
    return files


def contents():
    """The table of contents and its pages, with paths relative to the repository's root."""
    summary = LINK.sub(lambda it: f"[{it[1]}]({from_root(DOCS, it[2])})", (DOCS / "SUMMARY.md").read_text())
    return summary, [Path(link) for _, link in LINK.findall(summary)]


def write_for_language_models(summary, pages, out):
    """An index with links to the pages as Markdown, and all pages in one file."""
    tagline = (ROOT / pages[0]).read_text().split("\n\n")[1]
    index = [f"# Skein\n\n> {tagline}\n\n## Start\n\n"]
    for line in summary.splitlines()[1:]:
        if line.startswith("# "):
            index.append(f"\n#{line}\n\n")
        elif link := LINK.search(line):
            index.append(f"- {link[0]}\n")
    (out / "llms.txt").write_text("".join(index))
    texts = {page: re.sub(r"^<!--.*-->\n\n?", "", (ROOT / page).read_text(), flags=re.M) for page in pages}
    for page, text in texts.items():
        (out / page).write_text(text)
    (out / "llms-full.txt").write_text("\n".join(f"<!-- {page} -->\n\n{text}" for page, text in texts.items()))


def main():
    out = Path(sys.argv[1] if sys.argv[1:] else ROOT / "target/book").resolve()
    # mdBook empties the folder.
    if out.exists() and any(out.iterdir()) and not (out / "toc.html").exists():
        sys.exit(f"{out} has other files than a book: name an empty folder")
    if not shutil.which("mdbook"):
        sys.exit("mdbook is not on the PATH: install version 0.5, or run docs/test.sh")
    summary, pages = contents()
    with tempfile.TemporaryDirectory() as folder:
        stage = Path(shutil.copytree(HERE, Path(folder) / "book"))
        for path in [*pages, *linked_files(pages)]:
            (stage / "src" / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, stage / "src" / path)
        (stage / "src/SUMMARY.md").write_text(summary)
        subprocess.run(["mdbook", "build", "--dest-dir", out, stage], check=True)
    write_for_language_models(summary, pages, out)
    print(f"{len(pages)} pages: open {out}/index.html")


if __name__ == "__main__":
    main()
