"""Written by imirror; `/usr/local/sbin/imirror-setup --undo` deletes it.

Runs dnf 4 with imirror's plugin in a build step. The arguments are dnf's path and its arguments. dnf uses every plugin
class that exists when it starts, so this needs no `pluginpath`, which `dnf config-manager --save` would keep.
"""
import os
import sys

PLUGIN = '/usr/local/lib/imirror/dnf4-plugin'


def run_file(path: str, namespace: 'dict[str, object]') -> None:
    """Runs a Python file without importing a module that dnf itself does not need."""
    with open(path, 'rb') as file:
        code = compile(file.read(), path, 'exec')
    namespace['__file__'] = path
    exec(code, namespace)  # noqa: S102


def load_plugin() -> None:
    """Defines the plugin's class. Only the modules that dnf imports itself may leave compiled files in the image."""
    import dnf.cli.main  # noqa: F401
    setting, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    try:
        module = sys.modules['imirror'] = type(sys)('imirror')
        run_file(PLUGIN, vars(module))
    finally:
        sys.dont_write_bytecode = setting


del sys.argv[0]
try:
    load_plugin()
except Exception:  # noqa: BLE001, S110
    # dnf works without the plugin, and reports its own errors.
    pass
if sys.path[0] == os.path.dirname(__file__):
    sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
run_file(sys.argv[0], {'__name__': '__main__'})
