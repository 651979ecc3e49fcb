"""The rules that derive findings from the MDS's answers, from metrics and from Kubernetes objects."""
