"""The entry point of `curve-operator` and `python -m curve_operator`."""

from curve_storage.startup.programs import launcher

main = launcher("curve_operator.main")

if __name__ == "__main__":
    main()
