---
# One or more nodes of the site, each as HOST:PORT. The machine learns the other nodes from them.
imirror_client_site: []

# The site's public key, which `imirror site show` prints. It authenticates the setup script and the nodes. With the
# package and no key, the machine trusts the site that responds at the first setup.
imirror_client_site_key: ""

# The package managers, tools and groups to set up, such as [default, containers]. The groups are `default` (the package
# managers, Flatpak and OSTree), `containers` (podman, containerd and Docker) and `all`. An empty list means `default`
# and the tools that are already set up.
imirror_client_families: []

# Hosts, URLs and names of repositories that always bypass the cache. They are added to the earlier exclusions, unless
# the list begins with none.
imirror_client_exclude: []

# The imirror-client package: its name in one of your repositories, or the path or URL of a .deb or .rpm file. If this
# is empty, the role downloads the setup script from the first node that responds.
imirror_client_package: ""

# Whether to install an .rpm file without checking signatures, including those of any dependencies that are installed
# with it. The .rpm files that imirror's build scripts create are not signed.
imirror_client_allow_unsigned_rpm: false

# For machines without curl, which cannot check the key when they download the setup script: the script's SHA-256, which
# `imirror site show` prints. It changes whenever the node is upgraded.
imirror_client_script_sha256: ""

# Whether the role fails if no node responds. Turn this off for laptops and for images that are built elsewhere.
imirror_client_require_node: true

# `present` or `absent`.
imirror_client_state: present
