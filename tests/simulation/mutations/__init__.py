"""Deliberate bugs (mutations) that prove that the simulations' checkers can fail.

Each mutation patches the product for one test and names the check that must detect it. See `registry`.
"""
