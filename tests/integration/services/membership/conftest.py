from support.fixtures.membership import check_failure_detector_shortcut  # noqa: F401
