# shellcheck shell=bash disable=SC2154 # tests/farm/kubernetes sets $source, $run and $binary.
# The checks of the manifest, in the order in which they run. Each prints what it has found.

SERVICE=imirror.imirror.svc:3142
PACKAGES=(one two three)

# Prints the shell commands in the manual's block that contains TEXT.
recipe() { # TEXT
  awk -v text="$1" '/^ *```/ { if (is_shell && index(block, text)) printf "%s", block; is_shell = /sh$/; block = ""; next }
    { block = block $0 "\n" }' "$source/docs/build-farms.md" | grep .
}

start_mirror() {
  mkdir /run/mirror
  publish 1.0
  cat >nginx.conf <<END
daemon off; pid /run/nginx.pid; events {}
http { log_format short '\$status \$uri'; server { listen $MACHINE_ADDRESS:80; root /run/mirror; access_log $run/mirror.log short; } }
END
  mkdir /var/lib/nginx /var/log/nginx
  start nginx -c "$run/nginx.conf"
}

publish() ( # VERSION
  cd /run/mirror || exit
  mkdir -p pool dists/stable/main/binary-amd64 /run/package/{DEBIAN,opt}
  for name in "${PACKAGES[@]}"; do
    printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: Lab <lab@example.org>\nDescription: test\n' "$name" "$1" \
      >/run/package/DEBIAN/control
    rm -f /run/package/opt/*
    head -c 1M /dev/urandom >"/run/package/opt/$name"
    dpkg-deb -Znone -b /run/package "pool/${name}_$1_all.deb" >/dev/null
  done
  apt-ftparchive packages pool >dists/stable/main/binary-amd64/Packages
  apt-ftparchive -o APT::FTPArchive::Release::Suite=stable release dists/stable >/run/Release
  mv /run/Release dists/stable
)

in_pod() { # NUMBER COMMAND…
  kubectl -n imirror exec "imirror-$1" -- "${@:2}"
}

pod_addresses() {
  kubectl -n imirror get pods -l app.kubernetes.io/name=imirror -o jsonpath='{.items[*].status.podIP}'
}

# Succeeds if each of the three nodes lists exactly three nodes, all of which are up.
is_one_site() {
  local address count=0
  for address in $(pod_addresses); do
    curl -fsS -m 5 "http://$address:3142/-/api/status" | jq -e '[.site.nodes[].state] == ["alive", "alive", "alive"]' || return
    count=$((count + 1))
  done
  ((count == 3))
}

# Requests a path through the Service.
request() { # PATH CURL_OPTION…
  curl -fsS -m 30 --connect-to "::$service_address:" "http://$SERVICE$1" "${@:2}"
}

# DNS starts after the nodes, so none of them finds a peer with its first lookup.
check_site_forms() {
  local listed_at commands
  commands=$(recipe 'create namespace')
  (
    cd "$source" || exit
    # shellcheck disable=SC2317 # The recipe calls this function.
    docker() { IMIRROR_STATE_DIR=/run/token "$binary" "${@:4}"; }
    eval "${commands/$'\n'/$'\n'kubectl label namespace imirror pod-security.kubernetes.io/{enforce,warn\}=restricted$'\n'}"
  ) >apply.log 2>&1
  ! grep Warning apply.log || fail 'the manifest causes a warning'
  wait_for 'the pods' kubectl -n imirror wait --for=jsonpath=.status.readyReplicas=3 --timeout=1s statefulset/imirror
  start_dns
  wait_for DNS in_pod 0 getent hosts imirror-peers
  listed_at=${EPOCHREALTIME/./}
  wait_for 'the site' is_one_site
  echo "Site: three restricted pods have joined $(((${EPOCHREALTIME/./} - listed_at) / 1000)) ms after DNS listed them."
  service_address=$(kubectl -n imirror get service imirror -o jsonpath='{.spec.clusterIP}')
}

check_service_name() {
  wait_for 'the Service' request /-/proxy.pac
  { in_pod 0 imirror status && in_pod 0 imirror site show; } >commands.log 2>&1
  grep -o 'https://[^/ ]*/-/setup' commands.log | sort -u | diff - <(echo "https://$SERVICE/-/setup")
  echo "Commands: they name $SERVICE."
}

# Runs three jobs at the same time, which must install this version of all packages.
run_jobs() { # VERSION
  local script pin name=apt-${1/./-}
  pin=$(in_pod 0 imirror site show | grep -o 'sha256//[^ ]*')
  script="echo 'deb [trusted=yes] http://mirror.example.org stable main' >/etc/apt/sources.list
$(recipe pinnedpubkey | sed "s,sha256//PIN,$pin,; s/NODE:3142/$SERVICE/g")
apt-get update && apt-get install -y ${PACKAGES[*]} && test \"\$(dpkg-query -Wf '\${Version}\n' ${PACKAGES[*]} | uniq)\" = $1"
  kubectl create job "$name" --image=registry.example.org/debian:12 --dry-run=client -o json -- sh -c "$script" |
    jq '.spec += {completions: 3, parallelism: 3, backoffLimit: 0}' | kubectl apply -f - >/dev/null
  wait_for "the jobs $name" kubectl wait --for=condition=Complete --timeout=1s "job/$name"
  grep "_$1_all.deb" mirror.log | grep -v ^304 | sort | diff - <(printf "200 /pool/%s_$1_all.deb\n" "${PACKAGES[@]}" | sort)
}

check_jobs() {
  run_jobs 1.0
  publish 2.0
  run_jobs 2.0
  echo 'Jobs: three of them have downloaded each package once, and three more have got the update.'
}

# Requests a package until the file `stop` exists, and prints a line for each result.
request_until_stopped() {
  until [[ -e stop ]]; do
    if request /lab/pool/one_2.0_all.deb | cmp - /run/mirror/pool/one_2.0_all.deb; then echo ok; else echo failed; fi
    sleep 0.1
  done
}

restart_site() {
  eval "$(recipe 'rollout restart')" >/dev/null
  kubectl -n imirror rollout status --timeout=180s statefulset/imirror >/dev/null
  wait_for 'the site' is_one_site
}

check_rolling_restart() {
  local client
  echo 'repos.lab.upstreams = ["http://mirror.example.org"]' >settings.toml
  restart_site
  request /lab/pool/one_2.0_all.deb -o /dev/null
  request_until_stopped >requests.log 2>request-errors.log &
  client=$!
  restart_site
  touch stop
  wait $client
  ! grep -q failed requests.log || fail "requests have failed during the restart: $(sort request-errors.log | uniq -c)"
  [[ $(grep -c '^200 /pool/one_2.0' mirror.log) = 1 ]] || fail 'the restart has lost the cache'
  echo "Rolling restart: all $(grep -c ok requests.log) requests have succeeded, with the new settings and the old cache."
}

# Requests a new package, and records a failure. Succeeds if the node then reports that it is unhealthy.
is_unhealthy_after_request() { # ADDRESS
  local package=pool/new_$RANDOM.${RANDOM}_all.deb
  cp /run/mirror/pool/one_2.0_all.deb "/run/mirror/$package"
  curl -fsS "http://$1:3142/lab/$package" | cmp - "/run/mirror/$package" || echo "$1" >>failed-nodes
  ! curl -fs "http://$1:3142/-/health"
}

check_unwritable_caches() {
  local address
  chmod -R a-w /var/lib/volumes/cache-*
  for address in $(pod_addresses); do wait_for "$address to notice its cache" is_unhealthy_after_request "$address"; done
  [[ ! -e failed-nodes ]] || fail "a request has failed at $(sort -u failed-nodes)"
  publish 3.0
  request /lab/pool/one_3.0_all.deb | cmp - /run/mirror/pool/one_3.0_all.deb
  kubectl -n imirror wait --for=jsonpath=.status.readyReplicas=3 --timeout=1s statefulset/imirror >/dev/null
  echo 'Unwritable caches: all nodes stay in the Service, and serve new packages.'
}
