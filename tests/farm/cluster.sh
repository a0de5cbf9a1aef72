# shellcheck shell=bash disable=SC2154 # tests/farm/kubernetes sets $source, $cache, $run and $binary.
# Builds an isolated Kubernetes cluster with one machine.

MACHINE_ADDRESS=10.0.0.1

download_programs() {
  [[ -x $cache/kubernetes/bin/coredns ]] ||
    micromamba create -qy -p "$cache/kubernetes" --override-channels -c conda-forge \
      kubernetes-server=1.34 kubernetes-client=1.34 etcd coredns
  # These packages are only unpacked, because installing containerd would enable its service.
  [[ -d $cache/debian ]] || (
    rm -rf "$cache/debian.new" && mkdir "$cache/debian.new" && cd "$cache/debian.new" || exit
    apt-get download -q busybox-static containerd containernetworking-plugins runc
    for package in ./*.deb; do dpkg-deb -x "$package" . && rm "$package"; done
    mv "$cache/debian.new" "$cache/debian"
  )
  if [[ ! -f $cache/system.tar ]]; then
    # shellcheck disable=SC2016 # apt expands this variable, not the shell.
    mmdebstrap --quiet --mode=root --variant=apt --include=ca-certificates,curl bookworm "$cache/system.new.tar" \
      "$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' 'Identifier: Packages' | sed -n 1p)"
    mv "$cache/system.new.tar" "$cache/system.tar"
  fi
}

# The kubelet sets kernel parameters that no namespace covers. They are read-only here, and it finds the values that it
# requires in ordinary files. Only the network's parameters stay writable.
isolate() {
  local directory setting
  for directory in /run /var/lib /var/log; do mount -t tmpfs -o mode=755 tmpfs $directory; done
  for directory in /proc/sys/*; do
    [[ $directory = */net ]] || { mount --bind "$directory" "$directory" && mount -o remount,bind,ro "$directory"; }
  done
  findmnt -Rrno TARGET /sys | while read -r directory; do mount -o remount,bind,ro "$directory"; done
  for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    echo "${setting#*=}" >"/run/${setting//[\/=]/-}"
    mount --bind "/run/${setting//[\/=]/-}" "/proc/sys/${setting%=*}"
  done
  # Containers must see the volumes that the kubelet mounts. The mounts were private, so none of them reaches the host.
  mount --make-rshared /
  hostname machine
  ip link set lo up
  ip link add lan up type bridge
  ip address add $MACHINE_ADDRESS/24 dev lan
  ip route add default dev lan
}

# Fails if a setting of the host's kernel is still writable.
check_isolation() {
  local writable
  writable=$(find /proc/sys -path /proc/sys/net -prune -o -type f -writable ! -fstype tmpfs -print)
  writable+=$(findmnt -Rrno TARGET,VFS-OPTIONS /sys | grep -v ' ro' || true)
  [[ -z $writable ]] || fail "the cluster is not isolated, because this is writable: $writable"
  echo 'Isolation: the settings of the kernel are read-only.'
}

start() { # PROGRAM ARGUMENT…
  "$@" >"$run/${1##*/}.log" 2>&1 &
}

save_logs() {
  kubectl describe pods --all-namespaces >"$run/pods.log" || true
  cp -r --backup=numbered /var/log/pods /var/lib/volumes/state-*/access.log "$run" || true
} 2>/dev/null

start_cluster() {
  start_control_plane
  start_containerd
  import_images
  start_kubelet
  create_volumes
}

start_control_plane() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens.csv
  openssl genrsa -out accounts.key 2>/dev/null
  {
    kubectl config set-cluster farm --server=https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token="$token"
    kubectl config set-context farm --cluster=farm --user=admin
    kubectl config use-context farm
  } >/dev/null
  start etcd --data-dir /var/lib/etcd
  start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=/var/lib/apiserver --token-auth-file=tokens.csv \
    --advertise-address=$MACHINE_ADDRESS --service-cluster-ip-range=10.96.0.0/16 --authorization-mode=RBAC \
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
    --service-account-issuer=https://cluster.example.org --kubelet-preferred-address-types=InternalIP
  wait_for 'the API server' kubectl get --raw /readyz
  start kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0 \
    --service-account-private-key-file=accounts.key --flex-volume-plugin-dir=/var/lib/volume-plugins
  start kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false --secure-port=0
}

start_containerd() {
  # In this mode, runc does without the cgroups that it cannot create.
  printf '#!/bin/sh\nexec "%s" --rootless=true "$@"\n' "$cache/debian/usr/sbin/runc" >runc
  chmod +x runc
  mkdir cni
  cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.org/pause:1"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
cni = { bin_dir = "$cache/debian/usr/lib/cni", conf_dir = "$run/cni" }
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", options = { BinaryName = "$run/runc" } }
END
  start containerd --config containerd.toml
  wait_for containerd ctr version
}

import_image() { # NAME CONFIG LAYER…
  local layers=("${@:3}")
  sha256sum "${layers[@]}" | jq -Rn --argjson config "$2" \
    '{architecture: "amd64", os: "linux", $config, rootfs: {type: "layers", diff_ids: [inputs | "sha256:" + .[:64]]}}' >config.json
  jq -n --arg name "registry.example.org/$1" '[{Config: "config.json", RepoTags: [$name], Layers: $ARGS.positional}]' \
    --args "${layers[@]}" >manifest.json
  tar -ch manifest.json config.json "${layers[@]}" | ctr --namespace k8s.io images import - >/dev/null
}

# The node's image has the user, the directories and the command of deploy/container/Containerfile.
import_images() (
  mkdir /run/images && cd /run/images || exit
  ln -s "$cache/system.tar" .
  tar -cf pause.tar -C "$cache/debian" bin/busybox
  install -D "$binary" node/usr/bin/imirror
  install -D -m 644 "$source/deploy/etc/imirror.toml" node/etc/imirror/imirror.toml
  install -d -o 3142 -g 3142 node/{var/lib,var/cache,run}/imirror
  tar -cf node.tar -C node .
  import_image pause:1 '{"Entrypoint": ["/bin/busybox", "sleep", "inf"]}' pause.tar
  import_image debian:12 '{"Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"]}' system.tar
  # As in the other tests, a debug build waits longer for a lease, so that a busy machine causes no second download.
  import_image imirror:VERSION '{"Env": ["PATH=/usr/bin", "TEST_LEASE_TIMEOUT_MS=2000"], "User": "imirror",
    "Entrypoint": ["imirror"], "Cmd": ["run"]}' system.tar node.tar
)

start_kubelet() {
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
enforceNodeAllocatable: []
featureGates: {KubeletInUserNamespace: true}
failSwapOn: false
evictionHard: {memory.available: 1Mi}
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/volume-plugins
clusterDNS: [$MACHINE_ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
END
  start kubelet --config=kubelet.yaml --kubeconfig="$KUBECONFIG" --node-ip=$MACHINE_ADDRESS
  wait_for 'the kubelet' kubectl wait --for=condition=Ready --timeout=1s node/machine
  start kube-proxy --kubeconfig="$KUBECONFIG" --proxy-mode=nftables --cluster-cidr=10.244.0.0/24 --conntrack-max-per-core=0 \
    --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
}

start_dns() {
  cat >Corefile <<END
cluster.local {
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG
  }
}
. {
  hosts /dev/null {
    $MACHINE_ADDRESS mirror.example.org
  }
}
END
  start coredns
}

# Creates the volumes that a cluster's storage class would provide.
create_volumes() {
  local volume
  kubectl apply -f - >/dev/null <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
provisioner: kubernetes.io/no-provisioner
END
  for volume in state-{0,1,2}:1Gi cache-{0,1,2}:50Gi; do
    mkdir -p "/var/lib/volumes/${volume%:*}"
    kubectl apply -f - >/dev/null <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: ${volume%:*}}
spec:
  storageClassName: local
  capacity: {storage: ${volume#*:}}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/${volume%:*}}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
END
  done
}
