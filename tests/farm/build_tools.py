"""Runs real build tools with the recipes of docs/build-farms.md. tests/farm/build-tools provides the namespaces."""

import io
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable
from pathlib import Path

from registries import Registries, dependencies, pom

MANUAL = (Path(__file__).parents[2] / 'docs/build-farms.md').read_text()
BINARY = sys.argv[1]
WORK = Path('/mnt')
UPSTREAM, NODES = '10.0.0.1', ['10.0.0.11', '10.0.0.12']
LIBRARIES = [f'lib{number}' for number in range(20)]
CACHE_URL = 'http://cache.example.org:3142'
DIRECT_URLS = {f'{CACHE_URL}/npm/': 'http://npm.example.org/'}


def recipe(text: str, url: str | None = CACHE_URL) -> str:
    """Returns the manual's block that contains `text`, for the node at `url`, or else for upstream."""
    block = next(block for block in re.findall(r'```\w+\n(.*?)```', MANUAL, re.DOTALL) if text in block)
    for old, new in ({CACHE_URL: url} if url else DIRECT_URLS).items():
        block = block.replace(old, new)
    return block


def run_job(script: str, files: dict[str, str] | None = None) -> Path:
    """Runs a script in a new home directory, and returns that directory."""
    home = Path(tempfile.mkdtemp(dir=WORK))
    for name, text in (files or {}).items():
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).write_text(text)
    java = f'-XX:TieredStopAtLevel=1 -Duser.home={home} -Djavax.net.ssl.trustStore={WORK}/trusted -Djavax.net.ssl.trustStorePassword=secret'
    environment = {**os.environ, 'HOME': str(home), 'JAVA_TOOL_OPTIONS': java, 'NODE_EXTRA_CA_CERTS': f'{WORK}/cache.pem'}
    command = ['sh', '-ec', script]
    result = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, check=False, timeout=600)
    assert result.returncode == 0, f'{script}\n{result.stdout}{result.stderr}'
    return home


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, 'timed out'
        time.sleep(0.1)


def site_members(node: str) -> list[dict[str, object]]:
    status = subprocess.run(['curl', '-s', f'http://{node}:3142/-/api/status'], capture_output=True, check=False).stdout
    return json.loads(status)['site']['nodes'] if status else []


def wait_until_nodes_agree() -> None:
    def agree() -> bool:
        views = [{member['name']: member['objects'] for member in site_members(node)} for node in NODES]
        return len(views[0]) == 2 and views[0] == views[1]

    wait_for(agree)


def start_network() -> None:
    subprocess.run(['mount', '-t', 'tmpfs', 'tmpfs', WORK], check=True)
    names = 'maven.example.org npm.example.org gradle.example.org forge.example.org'
    (WORK / 'hosts').write_text(f'127.0.0.1 localhost {os.uname().nodename}\n{UPSTREAM} {names}\n{NODES[1]} cache.example.org\n')
    addresses = ''.join(f'ip address add {address}/32 dev lo\n' for address in [UPSTREAM, *NODES])
    run_job(f"""ip link set lo up; {addresses} mount --bind {WORK}/hosts /etc/hosts; cd {WORK}
        for directory in /var/lib/nginx /var/log/nginx; do mount -t tmpfs tmpfs $directory; done
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cache.example.org -addext subjectAltName=DNS:cache.example.org \
          -keyout cache.key -out cache.pem
        keytool -importcert -noprompt -file cache.pem -keystore trusted -storepass secret""")


def start_site() -> None:
    (WORK / 'imirror.toml').write_text(recipe('[repos.maven]').replace('https:', 'http:'))
    shared = {'IMIRROR_CONFIG': f'{WORK}/imirror.toml', 'IMIRROR_SITE_SEEDS': ','.join(NODES), 'IMIRROR_SITE_MDNS': 'false'}
    created = subprocess.check_output([BINARY, 'site', 'new', '--json'], env={**shared, 'IMIRROR_STATE_DIR': f'{WORK}/token'})
    for number, address in enumerate(NODES):
        own = {
            'IMIRROR_NAME': f'lab{number}',
            'IMIRROR_LISTEN': f'{address}:3142',
            'IMIRROR_STATE_DIR': f'{WORK}/state{number}',
            'IMIRROR_CACHE_DIR': f'{WORK}/cache{number}',
            'IMIRROR_SITE_TOKEN': json.loads(created)['token'],
        }
        subprocess.Popen([BINARY, '--log', 'error', 'run'], env={**shared, **own}, stdout=subprocess.DEVNULL)
    wait_until_nodes_agree()
    server = re.sub(r'/etc/ssl/\w+/cache.example.org', f'{WORK}/cache', recipe('listen 443')).replace('127.0.0.1', NODES[1])
    run_job('nginx -c ~/nginx.conf 2>nginx.log', {'nginx.conf': f'pid {WORK}/nginx.pid; events {{}} http {{ {server} }}'})


def run_maven(url: str | None, artifact: str = 'all', version: str = '1.0') -> Path:
    """Resolves an artifact and its dependencies as a build extension, which needs none of Maven's plugins."""
    extension = f'<groupId>org.example</groupId><artifactId>{artifact}</artifactId><version>{version}</version>'
    # This repository differs from the built-in one only in permitting snapshots.
    central = '<pluginRepository><id>central</id><url>https://maven.example.org/maven2</url></pluginRepository>'
    content = f'<pluginRepositories>{central}</pluginRepositories><build><extensions><extension>{extension}</extension></extensions></build>'
    files = {'pom.xml': pom('job', '1', content), '.m2/settings.xml': recipe('<mirrors>', url)}
    return run_job('mvn --batch-mode --strict-checksums validate', files) / '.m2/repository/org/example'


def publish_gradle(upstream: Registries) -> None:
    """Publishes the installed Gradle as a distribution, and generates its wrapper."""
    tools = Path(os.environ['JAVA_HOME']).parents[1]
    home = next(tools.rglob('gradle-launcher-*.jar')).parents[1]
    distribution = io.BytesIO()
    with zipfile.ZipFile(distribution, 'w', strict_timestamps=False) as archive:
        for file in [home / 'bin', home / 'bin/gradle', home / 'lib', *sorted((home / 'lib').rglob('*'))]:
            archive.write(file, 'gradle' / file.relative_to(home))
    upstream.files['/distributions/gradle-9.3.1-bin.zip'] = distribution.getvalue()
    shutil.move(run_job('gradle --no-daemon wrapper --no-validate-url', {'settings.gradle': ''}), WORK / 'wrapper')


def run_gradle(url: str | None) -> str:
    """Runs the wrapper with a plugin and some libraries, and returns the names of their files."""
    repositories = recipe('allowInsecureProtocol', url)
    build = """configurations { libraries }
        dependencies { libraries 'org.example:all:1.0' }
        assert configurations.libraries.files.size() == 22
        file('resolved').text = configurations.libraries.asPath"""
    files = {
        'build.gradle': "plugins { id 'greeting' version '1.0' }\n" + repositories + build,
        'settings.gradle': f'pluginManagement {{ {repositories} }}',
        'properties': recipe('distributionUrl', url),
    }
    script = f"""cp -r {WORK}/wrapper/gradle* .; mv properties gradle/wrapper/gradle-wrapper.properties
        ./gradlew --no-daemon help; rm -rf .gradle/wrapper"""
    return (run_job(script, files) / 'resolved').read_text()


def run_npm(url: str | None, command: str, files: dict[str, str]) -> Path:
    return run_job(f'{recipe("NPM_CONFIG_REGISTRY", url)} npm {command}', files)


def main() -> None:
    # Process 1 ignores the signals for which it has no handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    start_network()
    upstream = Registries(UPSTREAM)
    packages = ['npm', 'npm-lib', 'lib.js', *LIBRARIES, *(f'@lab/{name}' for name in LIBRARIES)]
    for name in [*LIBRARIES, 'moving']:
        upstream.publish_artifact(name, '1.0')
    upstream.publish_artifact('all', '1.0', content=dependencies({**dict.fromkeys(LIBRARIES, '1.0'), 'moving': '[1.0,)'}))
    for name in packages:
        upstream.publish_npm_package(name, '1.0.0')
    upstream.publish_gradle_plugin('greeting')
    publish_gradle(upstream)
    start_site()
    first, second = (f'http://{node}:3142' for node in NODES)
    manifest = {'package.json': json.dumps({'name': 'job', 'dependencies': dict.fromkeys(packages, '*')})}
    lock = (run_npm(None, 'install', manifest) / 'package-lock.json').read_text()

    def run_npm_ci(url: str | None) -> None:
        home = run_npm(url, 'ci', {**manifest, 'package-lock.json': lock})
        assert (home / 'package-lock.json').read_text() == lock and (home / 'node_modules/@lab/lib0/package.json').exists()

    jobs: dict[str, Callable[[str | None], object]] = {
        'Maven': run_maven,
        'Gradle': run_gradle,
        'npm ci': run_npm_ci,
        'release asset': lambda url: run_job(recipe('tool.tar.gz', url) + 'grep -q asset tool.tar.gz'),
    }

    def requests_of(job: Callable[[str | None], object], url: str | None) -> list[tuple[int, str]]:
        wait_until_nodes_agree()
        upstream.log.clear()
        job(url)
        return upstream.log.copy()

    for job in jobs.values():
        job(first)

    def run_npm_install(url: str | None) -> str:
        return (run_npm(url, 'install', manifest) / 'package-lock.json').read_text()

    jobs['npm install'] = run_npm_install
    assert run_npm_install(first) == lock
    run_npm(first, 'pack npm lib.js @lab/lib0', {})
    print('npm install writes the same lock file as without a node, and npm pack works')

    wait_until_nodes_agree()
    rule = f'ip daddr {UPSTREAM} tcp dport 80 reject with tcp reset'
    run_job(f"nft 'add table outage; add chain outage in {{ type filter hook input priority 0; }}; add rule outage in {rule}'")
    for name, job in jobs.items():
        assert not requests_of(job, second)
        print(f'{name} succeeds through the other node while upstream is off')
    upstream.publish_artifact('moving', '2.0')
    upstream.publish_npm_package('lib0', '2.0.0')
    run_job('nft delete table outage')
    assert 'lib0-2.0.0.tgz' in run_npm_install(second)
    assert (run_maven(second) / 'moving/2.0/moving-2.0.jar').exists()
    assert 'moving-2.0.jar' in run_gradle(second)
    for text in ['old', 'new']:
        upstream.publish_artifact('next', '1-SNAPSHOT', text)
        jar = run_maven(second, 'next', '1-SNAPSHOT') / 'next/1-SNAPSHOT/next-1-SNAPSHOT.jar'
        assert zipfile.Path(jar, 'text').read_text() == text
    print('New versions and snapshots are seen as soon as upstream is back')

    # Only the version list, the wrapper's distribution, the plugin's missing JAR and npm's audit reach upstream again.
    for name, limit in {'Maven': 1, 'Gradle': 3, 'npm ci': 2, 'release asset': 0}.items():
        repeated = requests_of(jobs[name], second)
        print(f'{name}: {len(repeated)} upstream requests in a later job')
        assert all(status != 200 for status, _ in repeated) and len(repeated) <= limit, repeated

    run_maven('https://cache.example.org')
    run_npm_ci('https://cache.example.org')
    print('Maven and npm work through nginx with TLS')

    run_job(recipe('MAVEN_ARGS') + 'test -n "$MAVEN_ARGS"')
    run_job(recipe('MAVEN_ARGS', f'http://{UPSTREAM}:3142') + 'test -z "${MAVEN_ARGS:-}"')
    print('A job can test the node first')

    upstream.is_blocking = True
    for name, job in jobs.items():
        counts = [len(requests_of(job, url)) for url in [second, first]]
        print(f'{name} succeeds while upstream responds with 429, with {counts[0]} and then {counts[1]} requests')


main()
