"""Saves and resumes the ``Trainer`` of Lightning with ``reknit.State``.

The interface is ``fit.attach`` for scripts, and ``fit.train_attached`` for ``--attach``. Start with
``fit.Fit``, which shows the order of a fit. See also docs/design/integrations.md.
"""
