"""Publishing of status conditions and events (`publisher`), and the conditions that kstatus clients read (`kstatus`)."""
