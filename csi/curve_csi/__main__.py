"""Entry point for `python -m curve_csi`."""

from curve_csi.main import main

main()
