"""Runs the network of `sentinel network up` on this machine, as child processes of `utils.supervisor`.

- `launch.run_network` starts it, for this machine alone or for others to join. `share_options`, `network_folder`,
  `bootstrap` and `certificate` serve it.
- `home` ties it to the folder SENTINEL_HOME, and runs it in the background.
"""
