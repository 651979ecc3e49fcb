"""The entry point of `curve-csi` and `python -m curve_csi`."""

from curve_storage.startup.programs import launcher

main = launcher("curve_csi.main")

if __name__ == "__main__":
    main()
