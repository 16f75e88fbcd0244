"""The web dashboard. The files that run in the browser are in `static/`, and need no build step."""
