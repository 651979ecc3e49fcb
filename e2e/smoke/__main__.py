from e2e.smoke.cli import main

main()
