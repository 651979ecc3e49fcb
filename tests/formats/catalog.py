"""List the samples of all versions, and add those of the present one."""

from pathlib import Path

from tests.formats import clusters, control_protocol, declarations, kubernetes, messages, node_files, records
from tests.formats.sample import Sample

DIRECTORY = Path(__file__).with_name("samples")
SAMPLES: dict[str, Sample] = {
    each.file_name: each
    for module in (clusters, control_protocol, kubernetes, messages, node_files)
    for each in module.SAMPLES
}


def list_archives(*, simulated: bool) -> list[Path]:
    """Return the archives of all versions that need the simulator, or those that do not."""
    names = {each.file_name for each in clusters.SAMPLES}
    return [path for path in sorted(DIRECTORY.glob("*/*.tar.xz")) if (path.name in names) == simulated]


def name_of(archive: Path) -> str:
    return str(archive.relative_to(DIRECTORY))


def find_missing(directory: Path) -> list[str]:
    """Return the names of the files that lack samples of the present code."""
    return [*_missing_lines(directory), *(name for name in SAMPLES if not (directory / name).exists())]


def add_missing(directory: Path) -> None:
    """Write the missing archives, and append the missing lines. Nothing that exists is changed."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, lines in _missing_lines(directory).items():
        with (directory / name).open("a") as file:
            file.writelines(f"{line}\n" for line in lines)
    for name, sample in SAMPLES.items():
        if not (directory / name).exists():
            sample.write_archive(directory / name)


def _missing_lines(directory: Path) -> dict[str, list[str]]:
    missing = {}
    for module in (declarations, records):
        path = directory / module.FILE
        known = set(path.read_text().splitlines() if path.exists() else ())
        if lines := [line for line in module.collect() if line not in known]:
            missing[module.FILE] = lines
    return missing
