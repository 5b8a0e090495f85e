"""MkDocs hook that makes links from `docs/` to the rest of the repository work on the documentation site.

Pages use relative links, which a Git host follows to any file. MkDocs knows only `docs/`, so this hook adds each
other file that a page links to under `source/`: Markdown and images unchanged, a folder as a listing, and other text
as code.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
IMAGES = (".png", ".svg")
#: The path of a relative link, without its anchor.
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
#: The site path of each page that is Markdown in the repository, or a listing -> the folder that its links start from.
_link_bases: dict[str, Path] = {}


def site_path(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    # MkDocs leaves out names that begin with a dot.
    name = "/".join(part.lstrip(".") for part in ("source", *path.relative_to(ROOT).parts))
    if path.is_dir():
        return f"{name}/listing.md"
    return name if path.suffix in (".md", *IMAGES) else f"{name}.md"


def as_markdown(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    title = f"# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        names = sorted(entry.name for entry in path.iterdir() if entry.name != "__pycache__")
        return title + "".join(f"* [`{name}`]({name})\n" for name in names)
    return f"{title}`````{path.suffix.lstrip('.')}\n{path.read_text()}\n`````\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    _link_bases.clear()
    unread = [(page, (DOCS / page.src_uri).parent) for page in files.documentation_pages()]
    while unread:
        page, base = unread.pop()
        _link_bases[page.src_uri] = base
        for link in LINK.findall(page.content_string):
            target = (base / link).resolve()
            # A missing target stays missing, so that the strict build reports it.
            if not target.exists() or files.get_file_from_path(site_path(target)):
                continue
            content = target.read_bytes() if target.suffix in IMAGES else as_markdown(target)
            added = File.generated(config, site_path(target), content=content, inclusion=InclusionLevel.NOT_IN_NAV)
            files.append(added)
            if target.is_dir() or target.suffix == ".md":
                unread.append((added, target if target.is_dir() else target.parent))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    base = _link_bases.get(page.file.src_uri)
    if base is None:
        page.meta["search"] = {"exclude": True}  # Code would crowd out the prose in search results.
        return markdown
    folder = Path(page.file.src_uri).parent
    return LINK.sub(lambda link: os.path.relpath(site_path((base / link[0]).resolve()), folder), markdown)
