"""MkDocs hooks that build the site from pages which were written for the repository.

The Markdown files at the repository's root join those in docs/. Any other file or folder that a
page links to gets a page that shows it. Headings get the anchors that GitHub gives them.
"""

import logging
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

LOG = logging.getLogger("mkdocs.hooks")
ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
# The path in a relative link, without its anchor.
LINK = re.compile(r"(?<=\]\()[^\s():#]+(?=[)#])")
# The page of their folder links to these scripts.
EXAMPLES = set(ROOT.glob("examples/python/*.py"))
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n"


def on_config(config: MkDocsConfig) -> None:
    config.mdx_configs["toc"]["slugify"] = slugify


def on_files(files: Files, config: MkDocsConfig) -> None:
    for path in ROOT.glob("*.md"):
        files.append(File.generated(config, path.name, abs_src_path=str(path)))
    pages = files.documentation_pages()
    targets = {resolve(link, page) for page in pages for link in LINK.findall(page.content_string)}
    for target in filter(None, targets | EXAMPLES):
        if site_path(target) not in files.src_uris:
            file = File.generated(config, site_path(target), content=source_page(target))
            file.inclusion = InclusionLevel.NOT_IN_NAV
            files.append(file)


def on_page_markdown(markdown: str, page: Page, files: Files, **_: object) -> str:
    def relocate(link: re.Match[str]) -> str:
        target = resolve(link[0], page.file)
        # MkDocs reports a link without a target.
        if target is None:
            return link[0]
        if files.src_uris[site_path(target)].inclusion.is_excluded():
            LOG.warning("%s links to %s, which is not on the site", page.file.src_uri, link[0])
        return os.path.relpath(site_path(target), Path(page.file.src_uri).parent)

    return LINK.sub(relocate, markdown)


def slugify(heading: str, separator: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def resolve(link: str, page: File) -> Path | None:
    """The file or folder in the repository to which a page's link leads."""
    if page.abs_src_path is None:
        return None
    target = (Path(page.abs_src_path).parent / link).resolve()
    return target if target.exists() and target.is_relative_to(ROOT) else None


def site_path(path: Path) -> str:
    if path.suffix == ".md" and path.parent == ROOT:
        return path.name
    if path.suffix in (".md", ".png", ".svg") and path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    return f"source/{path.relative_to(ROOT)}.md"


def source_page(path: Path) -> str:
    title = f"{UNSEARCHED}# {path.relative_to(ROOT)}\n\n"
    if path.is_file():
        fence = "`" * 8
        code = f"{fence}{path.suffix[1:]}\n{path.read_text()}{fence}\n"
        return f"{title}This is a file in elastic's repository.\n\n{code}"
    listing = ""
    for entry in sorted(set(path.iterdir()) - {path / "__pycache__"}):
        label = f"`{entry.name}/`" if entry.is_dir() else f"`{entry.name}`"
        if entry in EXAMPLES or not site_path(entry).startswith("source/"):
            label = f"[{label}]({os.path.relpath(site_path(entry), Path(site_path(path)).parent)})"
        listing += f"- {label}\n"
    return f"{title}This folder in elastic's repository contains:\n\n{listing}"
