
# === Reverting setups made by earlier versions, byte for byte. Those versions edited existing files: they put added
# lines between two markers, commented out replaced lines with a third marker, and saved a copy of the original next to
# the file.

BEGIN='# imirror begin' END='# imirror end' OFF='#imirror# '
COPY=.imirror.orig
# Earlier versions left a file with this name in each directory that they created.
MADE=.made-by-imirror

# Stages the reversal of all changes that an earlier imirror version made for one package manager.
# Sets $file.
earlier() { # FAMILY
  earlier_files "$1" >"$work/earlier"
  : >"$work/rules"
  [ ! -s "$work/earlier" ] || case $1 in
    apt) earlier_apt_rules >"$work/rules" ;;
    zypper) earlier_zypper_rules >"$work/rules" ;;
  esac
  while IFS= read -r file; do earlier_file "$file"; done <"$work/earlier"
}

# Prints the files that an earlier setup edited, created or backed up. Configuration files are listed before the files
# that they refer to.
earlier_files() { # FAMILY
  case $1 in
    apt)
      lists=$(grep -hrs 'mirror+file:' "$root/etc/apt" | sed -n 's,.*mirror+file:/*\(/[^[:space:]]*\).*,\1,p')
      places="/etc/apt/apt.conf.d /etc/apt $lists"
      ;;
    dnf) places='/etc/yum.repos.d /etc/dnf' ;;
    zypper) places='/etc/zypp /etc/sysconfig/proxy /usr/lib/zypp' ;;
    pacman)
      included=$(sed -n 's,^[[:space:]]*Include[[:space:]]*=[[:space:]]*\(/[^[:space:]]*\)/.*,\1,p' \
        "$root/etc/pacman.conf" 2>/dev/null)
      places="/etc/pacman.conf /etc/pacman.d $included"
      ;;
    apk) places='/etc/apk /etc/profile.d /usr/local/bin/apk /usr/sbin/apk' ;;
    *) return 0 ;;
  esac
  for place in $places; do
    find "$root$place" \( -type f -o -type l \) -exec grep -lse "^$BEGIN" -e "^$OFF" -e "$OURS" -e "$OURS_ONCE" \
      -e 'plugin:imirror?' -e 'mirror+file:/etc/apt/imirror/' {} +
    find "$root$place" -name "*$COPY" -o -name "$MADE"
  done 2>/dev/null | sed "s/$COPY\$//" | while IFS= read -r file; do
    # Skip the files in the list of installed files. They contain the same marker, but belong to the current version.
    grep -qF -e " ${file#"$root"}" "$work/known" || say "$file"
  done
}

# Stages the change that restores one file to its state before an earlier imirror version edited or created it.
# Sets $file.
earlier_file() { # FILE
  case $1 in
    */"$MADE")
      change "$1"
      file=${1#"$root"}
      say "${file%/*}" >>"$work/directories"
      return
      ;;
  esac
  follow_link "$1" || return 0
  set -- "$file"
  if [ ! -e "$1" ]; then
    change "$1$COPY"
  elif grep -q -e "$OURS" -e "$OURS_ONCE" "$1"; then
    # If the earlier setup replaced an existing file, restore that file from its backup.
    if [ -e "$1$COPY" ]; then
      cp -p "$1$COPY" "$work/edited"
      change "$1" "$work/edited"
      change "$1$COPY"
    else
      change "$1"
    fi
  elif ! has_paired_markers "$1"; then
    lose "$1: the imirror markers in this file are damaged; repair it manually, using the original in $1$COPY"
  else
    { cp -p "$1" "$work/edited" && unmark "$1" >"$work/edited"; } || no_room
    case $1 in
      "$root"/etc/zypp/*) ! [ -e "$1$COPY" ] || grep -q -e "^$BEGIN" -e "^$OFF" "$1" || earlier_service "$1$COPY" ;;
    esac
    change "$1" "$work/edited"
    [ ! -e "$1$COPY" ] || change "$1$COPY"
  fi
}

# Prints FILE without the edits of an earlier setup. $work/rules has additional sed commands.
unmark() { # FILE
  sed -e "/^$BEGIN/,/^$END/d" -e "s/^$OFF//" -f "$work/rules" "$1"
}

# Succeeds if every `# imirror begin` line in FILE is followed by an `# imirror end` line.
has_paired_markers() { # FILE
  [ -z "$(sed -n -e "s/^$BEGIN.*/(/p" -e "s/^$END.*/)/p" "$1" | tr -d '\n' | sed 's/()//g')" ]
}

# Sets $file to the target of a symbolic link, so that an edit does not replace the link. Fails if the target is outside
# $root, because a link in an image can point to a file of the host. Also fails if a user can change the file.
follow_link() { # FILE
  file=$1
  [ -z "$(user_controlled "$root" "${1#"$root"}")" ] || return
  [ -h "$1" ] || return 0
  file=$(readlink -f "$1")
  real=$(cd -P "$root/" && pwd)
  case $file in "${real%/}"/*) ;; *) return 1 ;; esac
}

# --- Reverting edits whose markers were lost when the package manager rewrote the file

# Prints sed rules that restore apt sources. Earlier imirror versions replaced some source URLs with a mirror list; the
# rules restore the original URL from the last entry of that list. They also switched some sources to HTTP, so that a
# node could be the proxy; the rules switch those sources back to HTTPS.
earlier_apt_rules() {
  each "$root/etc/apt/imirror" '*.list' earlier_list
  while IFS= read -r file; do
    sed -n "s,^$OFF.*\(https://[^[:space:]]*\).*,\1,p" "$file" | while IFS= read -r own; do
      ! sed -n "/^$BEGIN/,/^$END/p" "$file" | grep -qF -e " http://${own#https://}" ||
        rule "http://${own#https://}" "$own"
    done
  done <"$work/earlier" 2>/dev/null
}

# Prints the sed rule that replaces a mirror list with the original URL.
earlier_list() { # FILE
  rule "mirror+file:${1#"$root"}/*" "$(sed -n 's/[[:space:]]priority:9$//p' "$1" | sed -n 1p)"
}

# Prints a sed command that replaces EXPRESSION with TEXT.
rule() { # EXPRESSION TEXT
  [ -z "$2" ] || printf 's,%s,%s,g\n' "$(say "$1" | sed 's/[][,.$^\\]/\\&/g')" "$(say "$2" | sed 's/[,&\\]/\\&/g')"
}

# Prints sed rules that turn a `plugin:imirror` base URL back into the original URL.
earlier_zypper_rules() {
  cat <<'END'
/^baseurl *= *plugin:imirror?url=/{
s/^.*&\(m[a-z]*\)=/\1=/
s/plugin:imirror?url=//
s/%5B/[/g
s/%5D/]/g
s/%26/\&/g
s/%25/%/g
}
END
}

# Restores, in $work/edited, the settings that link a zypper repository to its repository service. Without that link,
# the service would add the repository a second time, and zypper would fail.
# The original values are read from BACKUP.
earlier_service() { # BACKUP
  case $1 in
    *.service"$COPY")
      ! grep -q '^enabled *= *1' "$1" || sed 's/^enabled *= *0.*/enabled=1/' "$work/edited" >"$work/service"
      ;;
    *)
      service=$(grep '^service *= *.' "$1" | sed -n 1p)
      if [ -n "$service" ] && ! grep -q '^service *=' "$work/edited"; then
        { cat "$work/edited" && say "$service"; } >"$work/service"
      fi
      ;;
  esac
  [ ! -e "$work/service" ] || { cat "$work/service" >"$work/edited" && rm "$work/service"; }
}

# --- Removing the remaining parts of an earlier setup: the NetworkManager hook, its routing rules and the installed
# script

AWAY=/etc/NetworkManager/dispatcher.d/50-imirror

# Stages the removal of the files of an earlier imirror version that belong to no single package manager.
# Sets $family.
end_earlier() {
  for directory in /usr /usr/lib /usr/sbin /usr/local /usr/local/sbin /usr/local/bin /etc/NetworkManager \
    /etc/NetworkManager/dispatcher.d; do
    [ ! -e "$root$directory/$MADE" ] || earlier_file "$root$directory/$MADE"
  done
  [ ! -e "$root$AWAY" ] || change "$root$AWAY"
  if [ -n "$undo" ] && [ -z "$package" ] && ! [ -s "$work/known" ] && is_ours "$SELF"; then
    for family in $FAMILIES; do
      is_listed "$family" "${families:-$FAMILIES}" || [ -z "$(earlier_files "$family")" ] || return 0
    done
    change "$root$SELF"
  fi
}

# Removes the routing rules that the NetworkManager hook of an earlier imirror version has added.
forget_routes() {
  systemctl stop imirror-away
  for version in -4 -6; do while ip $version rule del pref 3142; do :; done; done
  rm -f /run/imirror-away-*
} >/dev/null 2>&1
