"""Run PostgreSQL and MariaDB as local processes."""
