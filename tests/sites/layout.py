"""How a site's index bytes are divided among repositories, components and kinds of index. The shares are Ubuntu's."""

from pathlib import Path

from generator import Site

# A site has the first few of these apt suites or dnf repositories. FROZEN never changes.
FROZEN = "release"
REPOSITORIES = {"stable": 0.55, "security": 0.39, FROZEN: 0.05, "backports": 0.01}
COMPONENTS = ["main", "restricted", "universe", "multiverse"]
EXTRA_INDEXES = {"i18n/Translation-en": 0.16, "dep11/Components-amd64.yml": 0.07, "cnf/Commands-amd64": 0.01}


def repository_names(site: Site) -> list[str]:
    return list(REPOSITORIES)[: site.repositories]


def repository_shares(site: Site) -> dict[str, float]:
    total = sum(REPOSITORIES[name] for name in repository_names(site))
    return {name: REPOSITORIES[name] / total for name in repository_names(site)}


def index_shares(site: Site) -> dict[str, float]:
    """Returns the indexes of one apt component."""
    extra = EXTRA_INDEXES if site.translations else {}
    return {"binary-amd64/Packages": 1 - sum(extra.values()), **extra}


def index_count(site: Site) -> int:
    return site.repositories * site.components * len(index_shares(site))


def dnf_directory(name: str) -> str:
    """Returns a dnf repository's directory under the mirror's /linux/."""
    return "" if name == "stable" else f"{name}/"


def top_level_metadata(site: Site, linux: Path) -> list[Path]:
    if site.family == "apt":
        return [linux / f"dists/{name}/InRelease" for name in repository_names(site)]
    return [linux / f"{dnf_directory(name)}repodata/repomd.xml" for name in repository_names(site)]
