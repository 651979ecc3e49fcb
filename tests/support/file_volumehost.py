"""`curve-volumehost` with data processes that serve local files. Start it in `file_volume_process.environment`."""

from curve_storage.volumehost import host
from curve_storage.volumehost.main import main
from tests.support.file_volume_process import PROGRAM

if __name__ == "__main__":
    host.VOLUME_PROGRAM = PROGRAM
    main()
