"""Simulates whole jobs in restart mode: submissions, lost event logs, partitions and checkpoint
storage.
"""
