"""Makes MkDocs show the pages as GitHub does.

The pages link to examples, configuration files and the README, which are outside docs/. Each file or directory that is reachable
through such links becomes a page under source/, so the site needs no repository behind it.
"""

import json
import logging
import os
import re
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from mkdocs.structure.files import File, Files

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
PUBLISHED = {".md", ".svg", ".png", ".jpg", ".gif", ".webp", ".css", ".yaml", ".json"}
FENCE = r"^ *(?P<fence>`{3,}).*\n(?s:.*?)^ *(?P=fence)$"
# The first alternative skips code blocks. The second matches the relative path in a link or an image.
LINK = re.compile(FENCE + r'|(?P<start>\]\(|\b(?:src|srcset)=")(?P<path>[^\s:#)"]+)(?=[#)"])', re.M)

log = logging.getLogger("mkdocs.hooks")
# MkDocs would list every page under source/ as missing from the navigation. `on_nav` checks the other pages.
logging.getLogger("mkdocs.structure.nav").setLevel(logging.WARNING)
staging = TemporaryDirectory()
headings = Counter()
unlisted = set()


def on_config(config):
    config["mdx_configs"]["toc"]["slugify"] = github_anchor


def github_anchor(title, separator):
    anchor = re.sub(r"[^\w -]", "", title.lower()).replace(" ", separator)
    headings[anchor] += 1
    return anchor if headings[anchor] == 1 else f"{anchor}-{headings[anchor] - 1}"


def on_files(files, config):
    """Replaces the pages by copies whose links stay inside the site, and adds whatever those links lead to."""
    paths = [path for path in DOCS.rglob("*") if path.suffix in PUBLISHED] + list(ROOT.glob("*.md"))
    site = [file for file in files if DOCS not in Path(file.abs_src_path).parents]

    def follow(link, path):
        if link["fence"]:
            return link[0]
        target = ((path if path.is_dir() else path.parent) / link["path"]).resolve()
        if not target.exists() or ROOT not in target.parents:
            log.warning("%s links to %s, which is not in the repository.", path.relative_to(ROOT), link["path"])
            return link[0]
        if target not in paths:
            paths.append(target)
        return link["start"] + os.path.relpath(place_of(target), place_of(path).parent)

    # `follow` extends the list during the loop.
    for path in paths:
        place = place_of(path)
        copy = Path(staging.name, place)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if place.suffix == ".md":
            copy.write_text(LINK.sub(lambda link: follow(link, path), markdown_of(path)), "utf-8")
        else:
            copy.write_bytes(path.read_bytes())
        site.append(File(str(place), staging.name, config["site_dir"], config["use_directory_urls"]))
    return Files(site)


def place_of(path):
    """Returns the path of a file or directory within the site's sources."""
    if DOCS in path.parents and path.suffix in PUBLISHED:
        return path.relative_to(DOCS)
    place = "source" / path.relative_to(ROOT)
    is_binary = path.is_file() and b"\0" in path.read_bytes()
    return place if is_binary or path.suffix in {".svg", ".md"} else Path(f"{place}.md")


def markdown_of(path):
    title = f"---\nhide: [navigation, toc]\n---\n# {path.relative_to(ROOT)}\n\n"
    if path.is_dir():
        names = sorted(each.name for each in path.iterdir() if not each.name.startswith("."))
        return title + "".join(f"- [{name}]({name})\n" for name in names)
    text = path.read_text("utf-8")
    language = {".mjs": "js", ".yml": "yaml"}.get(path.suffix, path.suffix[1:])
    return text if path.suffix == ".md" else f"{title}``````{language}\n{text.rstrip()}\n``````\n"


def on_nav(nav, config, files):
    for file in files.documentation_pages():
        if file.page in nav.pages:
            continue
        unlisted.add(file.url)
        if not file.src_uri.startswith("source/"):
            log.warning("docs/%s is not in the navigation of docs/mkdocs/mkdocs.yml.", file.src_uri)


def on_page_markdown(markdown, **_):
    """Translates two things that only GitHub understands: a second word after a block's language, and `\\|` in a table's code."""
    headings.clear()
    markdown = re.sub(r"^( *```\w+) .+$", r"\1", markdown, flags=re.M)

    def unescape(row):
        return re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), row[0])

    return re.sub(r"^\|.*", unescape, markdown, flags=re.M)


def on_post_build(config):
    """Keeps the pages that are not in the navigation, such as source code, out of the search results."""
    path = Path(config["site_dir"], "search/search_index.json")
    index = json.loads(path.read_text("utf-8"))
    index["docs"] = [entry for entry in index["docs"] if entry["location"].split("#")[0] not in unlisted]
    path.write_text(json.dumps(index), "utf-8")
