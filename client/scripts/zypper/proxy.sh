
# --- zypper's proxies. libzypp turns a repository's `proxy` key into parameters of its URLs, which no server receives.

# The user agent of the hook's own requests. Some servers accept only known package managers.
ZYPP_USER_AGENT='ZYpp 17'

# Splits off a URL's query if that query only selects a proxy.
# Sets $plain_url, and $proxy_query, which starts with `?` unless it is empty.
split_proxy_query() { # URL
  plain_url=$1 proxy_query=''
  case $1 in *\&*\&*) return 0 ;; *\&proxyport*) ;; *\&*) return 0 ;; esac
  case ${1#*\?} in proxy=*) plain_url=${1%%\?*} proxy_query="?${1#*\?}" ;; esac
}

# Prints the value of a variable in /etc/sysconfig/proxy.
# Uses no variables.
print_system_proxy_setting() { # NAME
  sed -n "s/^$1=[\"']\\{0,1\\}\\([^\"']*\\).*/\\1/p" /etc/sysconfig/proxy
}

# Makes this program reach upstream through the same proxy as libzypp, which takes a login from ~/.curlrc.
# Reads $work, $proxy_query, $HOME. Sets $curl_options and the proxy variables in the environment.
use_zypper_proxy() {
  case $proxy_query in
    '?proxy=_none_'*) export no_proxy='*' && return ;;
    ?*)
      http_proxy=$(printf '%s\n' "${proxy_query#*=}" |
        sed 's/&proxyport=*$//; s/&proxyport=/:/; s/%3A/:/g; s,%2F,/,g; s/%40/@/g; s/%25/%/g')
      export http_proxy https_proxy="$http_proxy"
      ;;
    *)
      [ -e "$work/proxy" ] || return 0
      value=$(print_system_proxy_setting HTTP_PROXY) && http_proxy=${value:-${http_proxy:-}}
      value=$(print_system_proxy_setting HTTPS_PROXY) && https_proxy=${value:-${https_proxy:-}}
      no_proxy=$(print_system_proxy_setting NO_PROXY)${no_proxy:+,$no_proxy}
      export http_proxy https_proxy no_proxy
      ;;
  esac
  ! grep '^[[:space:]-]*proxy-user' "${HOME:-/root}/.curlrc" >"$work/curlrc.$$" || curl_options="-K $work/curlrc.$$"
} 2>/dev/null
