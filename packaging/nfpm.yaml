# The content of the .deb and .rpm packages. packaging/tools/packages.py sets STAGE, VERSION and ARCH.
name: yrnode
arch: ${ARCH}
platform: linux
version: ${VERSION}
version_schema: none
release: "1"
section: admin
priority: optional
maintainer: The yrnode authors
license: Apache-2.0
description: |
  Run LLM serving with vLLM and the openYuanrong datasystem
  One daemon per node starts etcd, the datasystem, the vLLM ranks and the router in order, checks them
  continually, and restarts what has failed.
depends:
  - python3
# For the port filter. Not required, so that an offline host can upgrade, and a cluster can do without the filter.
recommends:
  - nftables
contents:
  # The Python packages that yrnode needs, for each version of Python, so that the installation needs no network.
  - {src: "${STAGE}/wheelhouse/", dst: /usr/lib/yrnode/wheelhouse, type: tree}
  - {src: "${STAGE}/setup", dst: /usr/lib/yrnode/setup, file_info: {mode: 0755}}
  - {src: /usr/lib/yrnode/venv/bin/yrnode, dst: /usr/bin/yrnode, type: symlink}

  # The installation does not enable or start the service, because it first needs a cluster file.
  - {src: systemd/yrnode.service, dst: /usr/lib/systemd/system/yrnode.service, file_info: {mode: 0644}}
  - {src: packaging/tmpfiles.conf, dst: /usr/lib/tmpfiles.d/yrnode.conf, file_info: {mode: 0644}}
  - {dst: /etc/yrnode, type: dir, file_info: {mode: 0755}}

  - {src: config/*.yaml, dst: /usr/share/yrnode/config/, file_info: {mode: 0644}}
  - {src: packaging/prometheus/*.yaml, dst: /usr/share/yrnode/prometheus/, file_info: {mode: 0644}}
  - {src: packaging/grafana/yrnode.json, dst: /usr/share/yrnode/grafana/yrnode.json, file_info: {mode: 0644}}
  - {src: packaging/container/*, dst: /usr/share/yrnode/container/, file_info: {mode: 0644}}
  - {src: packaging/kubernetes/*.yaml, dst: /usr/share/yrnode/kubernetes/, file_info: {mode: 0644}}
  - {src: "*.md", dst: /usr/share/doc/yrnode/, file_info: {mode: 0644}}
  - {src: docs/*.md, dst: /usr/share/doc/yrnode/docs/, file_info: {mode: 0644}}
  - {src: docs/tutorials/*.md, dst: /usr/share/doc/yrnode/docs/tutorials/, file_info: {mode: 0644}}
  - {src: docs/guides/*.md, dst: /usr/share/doc/yrnode/docs/guides/, file_info: {mode: 0644}}
  - {src: docs/reference/*.md, dst: /usr/share/doc/yrnode/docs/reference/, file_info: {mode: 0644}}
  - {src: docs/explanation/*.md, dst: /usr/share/doc/yrnode/docs/explanation/, file_info: {mode: 0644}}
  - {src: "${STAGE}/manual/", dst: /usr/share/doc/yrnode/html, type: tree}
  - {src: docs/page.png, dst: /usr/share/doc/yrnode/docs/page.png, file_info: {mode: 0644}}
  # So that links in the documentation work.
  - {src: ../../yrnode, dst: /usr/share/doc/yrnode/packaging, type: symlink}
  - {src: ../../yrnode/config, dst: /usr/share/doc/yrnode/config, type: symlink}
  - {src: systemd/yrnode.service, dst: /usr/share/doc/yrnode/systemd/yrnode.service, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/doc/yrnode/copyright, packager: deb, file_info: {mode: 0644}}
  - {src: LICENSE, dst: /usr/share/licenses/yrnode/LICENSE, packager: rpm, file_info: {mode: 0644}}
  - {src: "${STAGE}/yrnode.1.gz", dst: /usr/share/man/man1/yrnode.1.gz}
  - {src: "${STAGE}/completion.bash", dst: /usr/share/bash-completion/completions/yrnode}
  - {src: "${STAGE}/completion.zsh", dst: /usr/share/zsh/vendor-completions/_yrnode, packager: deb}
  - {src: "${STAGE}/completion.zsh", dst: /usr/share/zsh/site-functions/_yrnode, packager: rpm}

  # rpm only removes directories that are listed.
  - {dst: /usr/lib/yrnode, type: dir}
  - {dst: /usr/share/yrnode, type: dir}
  - {dst: /usr/share/yrnode/config, type: dir}
  - {dst: /usr/share/yrnode/prometheus, type: dir}
  - {dst: /usr/share/yrnode/grafana, type: dir}
  - {dst: /usr/share/yrnode/container, type: dir}
  - {dst: /usr/share/yrnode/kubernetes, type: dir}
  - {dst: /usr/share/doc/yrnode, type: dir}
  - {dst: /usr/share/doc/yrnode/docs, type: dir}
  - {dst: /usr/share/doc/yrnode/docs/tutorials, type: dir}
  - {dst: /usr/share/doc/yrnode/docs/guides, type: dir}
  - {dst: /usr/share/doc/yrnode/docs/reference, type: dir}
  - {dst: /usr/share/doc/yrnode/docs/explanation, type: dir}
  - {dst: /usr/share/doc/yrnode/systemd, type: dir}
  - {dst: /usr/share/licenses/yrnode, type: dir, packager: rpm}
overrides:
  deb:
    scripts:
      postinstall: ${STAGE}/deb-postinst
      preremove: ${STAGE}/deb-prerm
      postremove: ${STAGE}/deb-postrm
  rpm:
    scripts:
      postinstall: ${STAGE}/rpm-post
      preremove: ${STAGE}/rpm-preun
      postremove: ${STAGE}/rpm-postun
deb:
  # The wheels are already compressed.
  compression: gzip
rpm:
  compression: gzip
  buildhost: localhost
  group: System Environment/Daemons
  requires:
    post: [python3]
