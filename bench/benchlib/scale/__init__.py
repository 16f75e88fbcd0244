"""The topics of bench/scale.py.

The module of each topic has a function `measure() -> list[Cost]`.
"""
