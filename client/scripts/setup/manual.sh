
# === The manual page. Its options are generated from the help text, so that the two cannot differ.

MANUAL_PAGE=/usr/local/share/man/man8/imirror-setup.8

# Prints the manual page in roff format. deploy/packages calls this function too.
manual_page() {
  cat <<END
.\\" $OURS.
.TH IMIRROR-SETUP 8
.SH NAME
imirror-setup \\- set up, check or undo this machine's use of an imirror cache
.SH SYNOPSIS
.B imirror-setup
.RI [ OPTION ]...
.SH DESCRIPTION
$(usage | sed -e 's/-/\\-/g' -e 's/^\([A-Z][a-z]*\( [a-z]*\)\{0,1\}\)\( (\(.*\))\)\{0,1\}:$/.SS \1\n\4/' \
    -e 's/^Exit codes: /.SS Exit codes\n/' -e 's/^  \([^ ]*\( [A-Z][^ ]*\)\{0,1\}\)  */.TP\n.B \1\n/' | sed '/^$/d')
.SH FILES
.TP
.I $PACKAGE_SETTINGS
The settings of the imirror-client package, as KEY = VALUE lines. The keys are site, site_key, node, family and exclude.
They have the same meaning as the options, which override them.
.TP
.I $HERE/files
The list of all files that the setup has installed.
.SH EXAMPLES
.TP
.B imirror-setup \\-\\-family containers
Also cache the images of podman, containerd and Docker.
.TP
.B imirror-setup \\-\\-exclude packages.example.org
Always download from this host directly.
.TP
.B imirror-setup \\-\\-undo \\-\\-family podman
Remove the setup of podman, and keep the rest.
.SH SEE ALSO
.BR imirror (1)
END
}
