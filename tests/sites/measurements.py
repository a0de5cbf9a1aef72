"""What one run of a site has measured."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

# The variants that are not binaries.
DIRECT, PLAIN, SLOW = "direct", "plain", "slow-control"
# The clients of SLOW have no cache, and wait after each upgrade until it has taken this many times as long.
SLOWDOWN = 1.5


@dataclass
class Upgrade:
    """One client's refresh and upgrade on one day."""

    client: int
    day: int
    seconds: float
    # For how many of these seconds any process of the run was waiting for a CPU.
    cpu_wait: float = 0
    status: int = 0
    # Whether each downloaded file has the right bytes.
    files: dict[str, bool] = field(default_factory=dict)
    # This is checked only on a day without updates, on which no download shows the version of the metadata.
    has_old_metadata: bool = False


@dataclass
class Measurement:
    upgrades: list[Upgrade] = field(default_factory=list)
    uplink_bytes: int = 0
    # The other download's bytes per second while at least one client was running.
    neighbour_rate: float = 0
    # The response bodies that the mirrors have sent: metadata, packages, and the part of both that bypassed the caches.
    mirror_bytes: dict[str, int] = field(default_factory=dict)
    error: str = ""

    def save(self, directory: Path) -> None:
        (directory / "measurement.new").write_text(json.dumps(asdict(self)))
        (directory / "measurement.new").rename(directory / "measurement.json")

    @staticmethod
    def load(directory: Path) -> "Measurement | None":
        if not (directory / "measurement.json").exists():
            return None
        values = json.loads((directory / "measurement.json").read_text())
        return Measurement(**values | {"upgrades": [Upgrade(**upgrade) for upgrade in values["upgrades"]]})
