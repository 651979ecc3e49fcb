from e2e.lifecycle.cli import main

main()
