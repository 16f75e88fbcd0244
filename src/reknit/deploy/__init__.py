"""Starts, finds and supervises the control plane: a NATS broker and the four services.

Read `control_plane` first. The process that *hosts* a broker also runs its services, and holds the
lock of a *control directory*. The host is one of a job's launchers, or `reknit up` for a *shared*
control plane. To a launcher, a broker that no launcher hosts is *external*. A broker's *store* is
the subdirectory of the control directory that has its event log.
"""
