"""Settings, the state directory, and the configuration that one reknit process passes to another.

Read `settings` first. A *setting* has one name as a flag, a variable and a key in a config file,
and its *source* is the one from which `resolve` has taken its value. A *context* is what a process
receives from its parent (`child_process_env`). `home` is the layout of the *state directory*.
"""
