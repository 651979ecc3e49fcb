"""Read the samples of all versions' formats in the emulated arm64 machine, where pytest would start slowly."""

from tests.formats import catalog, product, records


def main() -> None:
    for archive in (*catalog.list_archives(simulated=False), *catalog.list_archives(simulated=True)):
        catalog.SAMPLES[archive.name].check_archive(archive)
        print(f"Read {catalog.name_of(archive)}", flush=True)
    for file in sorted(catalog.DIRECTORY.glob(f"*/{records.FILE}")):
        problems = {records.find_problem(line, product.definitions()) for line in file.read_text().splitlines()}
        assert problems == {""}, problems
        print(f"Read {catalog.name_of(file)}", flush=True)


if __name__ == "__main__":
    main()
