use crate::Url;
use crate::family::{ContentClass, Family, checksum_file_url, classify_url, is_checksum_file};
use Family::*;

fn url_with_path(path: &str) -> Url {
    Url::parse(&format!("http://example.org{path}")).unwrap()
}

/// Installer paths from real mirrors, each with its family and the path of its checksum file.
const INSTALLER_PATHS: &[(&str, Option<Family>, Option<&str>)] = &[
    // Fedora and derivatives.
    ("/f/41/x86_64/os/images/pxeboot/vmlinuz", Some(Rpm), Some("/f/41/x86_64/os/.treeinfo")),
    ("/f/41/x86_64/os/images/pxeboot/initrd.img", Some(Rpm), Some("/f/41/x86_64/os/.treeinfo")),
    ("/9-stream/BaseOS/x86_64/os/images/install.img", Some(Rpm), Some("/9-stream/BaseOS/x86_64/os/.treeinfo")),
    ("/os/images/boot.iso", Some(Rpm), Some("/os/.treeinfo")),
    ("/images/efiboot.img", Some(Rpm), Some("/.treeinfo")),
    ("/os/images/updates.img", Some(Rpm), Some("/os/.treeinfo")),
    ("/centos/7/os/x86_64/LiveOS/squashfs.img", Some(Rpm), Some("/centos/7/os/x86_64/.treeinfo")),
    ("/centos/7/os/x86_64/isolinux/vmlinuz", Some(Rpm), Some("/centos/7/os/x86_64/.treeinfo")),
    ("/os/EFI/BOOT/BOOTX64.EFI", Some(Rpm), Some("/os/.treeinfo")),
    ("/os/EFI/BOOT/fonts/unicode.pf2", Some(Rpm), Some("/os/.treeinfo")),
    // SUSE.
    ("/tumbleweed/repo/oss/boot/x86_64/loader/linux", Some(Rpm), Some("/tumbleweed/repo/oss/CHECKSUMS")),
    ("/tumbleweed/repo/oss/boot/x86_64/loader/initrd", Some(Rpm), Some("/tumbleweed/repo/oss/CHECKSUMS")),
    (
        "/distribution/leap/15.6/repo/oss/boot/x86_64/root",
        Some(Rpm),
        Some("/distribution/leap/15.6/repo/oss/CHECKSUMS"),
    ),
    ("/oss/boot/aarch64/linux", Some(Rpm), Some("/oss/CHECKSUMS")),
    ("/oss/boot/x86_64/config", Some(Rpm), Some("/oss/CHECKSUMS")),
    // Debian and Ubuntu.
    (
        "/debian/dists/bookworm/main/installer-amd64/current/images/netboot/debian-installer/amd64/linux",
        Some(Deb),
        Some("/debian/dists/bookworm/main/installer-amd64/current/images/SHA256SUMS"),
    ),
    (
        "/debian/dists/bookworm/main/installer-arm64/20230607+deb12u8/images/netboot/netboot.tar.gz",
        Some(Deb),
        Some("/debian/dists/bookworm/main/installer-arm64/20230607+deb12u8/images/SHA256SUMS"),
    ),
    (
        "/ubuntu/dists/focal/main/installer-amd64/current/legacy-images/netboot/mini.iso",
        Some(Deb),
        Some("/ubuntu/dists/focal/main/installer-amd64/current/legacy-images/SHA256SUMS"),
    ),
    (
        "/d/dists/sid/main/installer-i386/current/images/MD5SUMS",
        Some(Deb),
        Some("/d/dists/sid/main/installer-i386/current/images/SHA256SUMS"),
    ),
    ("/daily-images/amd64/daily/netboot/debian-installer/amd64/initrd.gz", Some(Deb), None),
    ("/24.04/netboot/amd64/linux", Some(Deb), None),
    ("/24.04/netboot/amd64/pxelinux.cfg/default", Some(Deb), None),
    ("/noble/casper/vmlinuz", Some(Deb), None),
    ("/noble/casper/hwe-initrd", Some(Deb), None),
    ("/noble/casper/ubuntu-server-minimal.squashfs", Some(Deb), None),
    ("/live/filesystem.squashfs", Some(Deb), None),
    ("/live/vmlinuz-6.1.0-28-amd64", Some(Deb), None),
    ("/cdrom/install.amd/initrd.gz", Some(Deb), None),
    // Arch.
    ("/archlinux/iso/latest/arch/boot/x86_64/vmlinuz-linux", Some(Arch), None),
    ("/archlinux/iso/2024.12.01/arch/boot/x86_64/initramfs-linux.img", Some(Arch), None),
    ("/iso/latest/arch/boot/amd-ucode.img", Some(Arch), None),
    ("/iso/latest/arch/x86_64/airootfs.sfs", Some(Arch), Some("/iso/latest/arch/x86_64/airootfs.sha512")),
    ("/iso/latest/arch/x86_64/airootfs.sfs.cms.sig", Some(Arch), Some("/iso/latest/arch/x86_64/airootfs.sha512")),
    // Alpine.
    ("/alpine/v3.20/releases/x86_64/netboot/vmlinuz-lts", Some(Alpine), None),
    ("/alpine/v3.20/releases/aarch64/netboot-3.20.3/initramfs-virt", Some(Alpine), None),
    ("/alpine/edge/releases/armv7/netboot/dtbs-lts/a/b.dtb", Some(Alpine), None),
    ("/pxe/modloop-lts", Some(Alpine), None),
    // ISO and disk images.
    ("/24.04/ubuntu-24.04.1-live-server-amd64.iso", None, Some("/24.04/SHA256SUMS")),
    ("/24.04/ubuntu-24.04.1-netboot-amd64.tar.gz", None, Some("/24.04/SHA256SUMS")),
    (
        "/debian-cd/12.8.0/amd64/iso-cd/debian-12.8.0-amd64-netinst.iso",
        None,
        Some("/debian-cd/12.8.0/amd64/iso-cd/SHA256SUMS"),
    ),
    ("/Server/x86_64/iso/Fedora-Server-dvd-x86_64-41-1.4.iso", None, Some("/Server/x86_64/iso/SHA256SUMS")),
    ("/iso/openSUSE-Leap-15.6-DVD-x86_64-Media.iso", None, Some("/iso/SHA256SUMS")),
    ("/iso/latest/archlinux-x86_64.iso", None, Some("/iso/latest/SHA256SUMS")),
    ("/v3.20/releases/x86/alpine-standard-3.20.3-x86.iso", None, Some("/v3.20/releases/x86/SHA256SUMS")),
    ("/a/linuxmint-22-cinnamon-64bit.iso", None, Some("/a/SHA256SUMS")),
    ("/noble/current/noble-server-cloudimg-amd64.img", None, Some("/noble/current/SHA256SUMS")),
    ("/cloud/bookworm/latest/debian-12-genericcloud-amd64.qcow2", None, Some("/cloud/bookworm/latest/SHA256SUMS")),
    ("/i/Fedora-Cloud-Base-AmazonEC2-41-1.4.x86_64.raw.xz", None, Some("/i/SHA256SUMS")),
    ("/i/CentOS-Stream-GenericCloud-9-latest.x86_64.qcow2", None, Some("/i/SHA256SUMS")),
    ("/c/fedora-coreos-41.20241109.3.0-live-kernel.x86_64", None, Some("/c/SHA256SUMS")),
    ("/c/fedora-coreos-41.20241109.3.0-live-rootfs.x86_64.img", None, Some("/c/SHA256SUMS")),
    ("/p/2024-11-19-raspios-bookworm-arm64-lite.img.xz", None, Some("/p/SHA256SUMS")),
];

/// Sample paths that must be recognised as checksum files.
const CHECKSUM_FILE_PATHS: &[&str] = &[
    "/debian/dists/bookworm/main/installer-amd64/current/images/SHA256SUMS",
    "/24.04/SHA256SUMS",
    "/cloud/bookworm/latest/SHA512SUMS",
    "/pub/rocky/9/isos/x86_64/CHECKSUM",
    "/tumbleweed/repo/oss/CHECKSUMS",
    "/Server/x86_64/iso/Fedora-Server-41-1.4-x86_64-CHECKSUM",
    "/iso/openSUSE-Leap-15.6-DVD-x86_64-Media.iso.sha256",
    "/images/CentOS-Stream-GenericCloud-9-latest.x86_64.qcow2.SHA256SUM",
    "/v3.20/releases/x86_64/alpine-virt-3.20.3-x86_64.iso.sha512",
    "/archlinux/iso/2024.12.01/sha256sums.txt",
    "/archlinux/iso/latest/arch/x86_64/airootfs.sha512",
];

const SIGNATURE_AND_TREE_METADATA_PATHS: &[&str] = &[
    "/os/.treeinfo",
    "/os/treeinfo",
    "/oss/media.1/products",
    "/oss/media.1/info.txt",
    "/24.04/SHA256SUMS.gpg",
    "/debian-cd/SHA512SUMS.sign",
    "/oss/CHECKSUMS.asc",
    "/iso/openSUSE-Leap-15.6-DVD-x86_64-Media.iso.sha256.asc",
    "/iso/latest/archlinux-x86_64.iso.sig",
];

/// Paths that resemble installer files but must be classified as other content.
const INSTALLER_LOOKALIKE_PATHS: &[&str] = &[
    "/photos/x.img",
    "/images/photo.img",
    "/images/x.iso",
    "/images/initrd.png",
    "/images/",
    "/img/install.img",
    "/holiday.iso",
    "/private/backup-2024.iso",
    "/games/disc1.iso",
    "/vm/windows.qcow2",
    "/vm/disk.raw",
    "/firmware/router.img.xz",
    "/scans/x8600.img",
    "/scans/amd64x.img",
    "/amd64/scan.iso",
    "/live",
    "/live/index.html",
    "/live/stream.m3u8",
    "/live/amd64/stream",
    "/boot/x86_64",
    "/boot/grub/grub.cfg",
    "/boot/vmlinuz.html",
    "/reboot/x86_64/a",
    "/EFI/a.efi",
    "/efi/boot.html",
    "/arch/index.html",
    "/arch/x86_64/index.html",
    "/arch/boot/index.html",
    "/netboot/index.html",
    "/releases/x86_64/notes.html",
    "/releases/latest/netboot/a",
    "/installer-amd64/current/a",
    "/installer-windows/current/images/a.png",
    "/casper/the-friendly-ghost.jpg",
    "/modloop-",
    "/modloop-a.html",
    "/sha256sums.txt",
    "/download/tool.sha256",
    "/download/tool-amd64.sha256",
    "/download/tool-amd64.tar.gz",
    "/download/tool_linux_amd64.zip",
    "/download/tool-amd64.tar.gz.asc",
    "/mysha256sums",
    "/-CHECKSUM",
    "/SHA256SUMS.html",
    "/CHECKSUMS/a",
    "/media.1/a.jpg",
    "/treeinfo.html",
    "/download/golden-amd64.qcow2?signature=abc",
    "/24.04/ubuntu-24.04.1-live-server-amd64.iso?utm_source=mail",
    "/24.04/ubuntu-24.04.1-live-server-amd64.iso.torrent",
    "/24.04/ubuntu-24.04.1-live-server-amd64.iso.zsync",
    "/archlinux/iso/latest/",
    "/ks.cfg",
    "/preseed.cfg",
    "/autoinst.xml",
    "/user-data",
];

#[test]
fn installer_files_are_recognised_with_their_checksum_file() {
    for (path, family, checksum_path) in INSTALLER_PATHS {
        let got = classify_url(&url_with_path(path));
        assert_eq!(
            (got.class, got.family, got.is_installer, got.digest),
            (ContentClass::Package, *family, true, None),
            "{path}"
        );
        assert_eq!(checksum_file_url(&url_with_path(path)), checksum_path.map(url_with_path), "{path}");
    }
}

#[test]
fn checksum_files_and_signatures_are_mutable_metadata() {
    for (path, expected) in CHECKSUM_FILE_PATHS
        .iter()
        .map(|path| (path, true))
        .chain(SIGNATURE_AND_TREE_METADATA_PATHS.iter().map(|path| (path, false)))
    {
        let got = classify_url(&url_with_path(path));
        assert_eq!((got.class, got.is_installer), (ContentClass::MutableMetadata, false), "{path}");
        assert_eq!(
            (is_checksum_file(&url_with_path(path)), checksum_file_url(&url_with_path(path))),
            (expected, None),
            "{path}"
        );
    }
}

#[test]
fn lookalike_paths_are_not_installer_files() {
    for path in INSTALLER_LOOKALIKE_PATHS {
        assert_eq!(classify_url(&url_with_path(path)).class, ContentClass::Other, "{path}");
        assert_eq!(
            (is_checksum_file(&url_with_path(path)), checksum_file_url(&url_with_path(path))),
            (false, None),
            "{path}"
        );
    }
}
