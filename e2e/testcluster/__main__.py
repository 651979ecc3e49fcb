from e2e.testcluster.cli import main

main()
