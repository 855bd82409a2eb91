/**
 * The control file and the maintainer scripts for install, upgrade, removal and purge (Debian Policy, chapter 6), equivalent to debhelper's.
 * The service keeps running while its files are replaced and restarts afterwards. Disabled or masked units stay that way. Removal keeps
 * the state; purge deletes the state and the user.
 */

import { DRAIN_UNIT } from '../../agent/features/apps/install/drain-units.ts'
import { HIDDEN_DAEMON_FILE } from '../../agent/features/nix/install/nix-daemon.ts'
import { VOLUMES_IMAGES } from '../../agent/features/volumes/install/units.ts'
import { RUN_HOME, RUN_USER } from '../../agent/linux/run-user.ts'
import { VOLUMES_UNIT } from '../../agent/system/helpers/volumes/names.ts'
import { ALLOW_FILE, NET_UNIT } from '../../agent/system/helpers/vpn/names.ts'
import { END_ACCOUNT } from '../../agent/system/install/account.ts'
import { LAUNCHER } from '../../agent/system/install/layout.ts'
import { PAST_FUSE } from '../../agent/system/install/mounts.ts'
import { MARK, MARKED_FILES } from '../../agent/system/systemd/client-marks.ts'
import { RELOAD_SYSTEMD, WITH_DEADLINE } from '../../agent/system/systemd/deadline.ts'
import { SERVICE_NAME } from '../../agent/system/systemd/unit.ts'
import { SERVICE_CONFIG } from '../../agent/tools/config/paths.ts'

const UNIT = `${SERVICE_NAME}.service`
/** The loopback ports are held by the first. */
const UNITS = `${SERVICE_NAME}.socket ${UNIT}`

export type Control = {
  version: string
  architecture: string
  installedKiB: number
  maintainer: string
  libraries: readonly string[]
}

export function controlFile({ version, architecture, installedKiB, maintainer, libraries }: Control): string {
  // sysusers creates the user and passwd removes it. Without xz, NARs are decompressed one at a time. Nix compresses its build logs with bzip2.
  // util-linux-extra has sg, which lets the installing user connect without logging in again.
  const depends = ['bzip2', 'passwd', 'systemd | systemd-standalone-sysusers | systemd-sysusers', 'xz-utils']
  // The libraries come first, or `dpkg -i` could replace a working program with one that cannot start.
  return `Package: undernet
Version: ${version}
Architecture: ${architecture}
Maintainer: ${maintainer}
Installed-Size: ${installedKiB}
Pre-Depends: ${libraries.join(', ')}
Depends: ${depends.join(', ')}
Recommends: btrfs-progs, util-linux-extra
Suggests: fuse3, nftables, nix-bin, podman, systemd-resolved, wireguard-tools
Section: net
Priority: optional
Description: peer-to-peer agent that shares Nix paths, images and services
 One agent per machine connects your machines into a network without a central
 server. Each agent provides a Nix binary cache and an OCI registry on loopback,
 fed by its peers, and reaches services on the other machines by name, with
 end-to-end encryption.
 .
 The agent runs as a systemd service under a dedicated user. Members of the
 group ${SERVICE_NAME} may use it.
`
}

/** Whether `agent install` has installed the program itself. A unit in /etc proves nothing: it may be a mask, or an edited copy. */
const IS_TAKEN_OVER = `grep -qsF '"${LAUNCHER}"' "\${DPKG_ROOT:-}/var/lib/${SERVICE_NAME}-install/manifest.json"`

/** A unit created by `agent install` would silently override the package's unit of the same name. */
const PREINST = `#!/bin/sh
set -e

if [ "$1" = install ] && ${IS_TAKEN_OVER}; then
  echo "${SERVICE_NAME}: the agent was already installed by 'agent install'. Run 'sudo agent uninstall' first: the node" >&2
  echo "keeps its identity and state, and this package will use them." >&2
  exit 1
fi
`

/** By name, as in DEBIAN/. */
export const maintainerScripts: Readonly<Record<'preinst' | 'postinst' | 'prerm' | 'postrm', string>> = {
  preinst: PREINST,
  postinst: `#!/bin/sh
set -e

${WITH_DEADLINE}

${RELOAD_SYSTEMD}

case "$1" in
  configure | abort-upgrade | abort-deconfigure | abort-remove)
    systemd-sysusers \${DPKG_ROOT:+--root="$DPKG_ROOT"} ${SERVICE_NAME}.conf
    # So that cron, at and logind start nothing for it outside the sandbox. A person's account of that name stays as it is.
    if [ "$(id -u)" = 0 ] && grep -qs '^${SERVICE_NAME}:.*/nologin$' "\${DPKG_ROOT:-}/etc/passwd"; then
      usermod \${DPKG_ROOT:+--prefix "$DPKG_ROOT"} --expiredate=1 ${SERVICE_NAME} >/dev/null
    fi
    # Units that an administrator disabled stay disabled.
    for unit in ${UNITS}; do
      deb-systemd-helper unmask "$unit" >/dev/null || true
      if deb-systemd-helper --quiet was-enabled "$unit"; then
        deb-systemd-helper enable "$unit" >/dev/null || true
      else
        deb-systemd-helper update-state "$unit" >/dev/null || true
      fi
    done
    if [ -z "\${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; then
      reload_systemd && reloaded=yes || reloaded=no
      for helper in ${VOLUMES_UNIT} ${NET_UNIT}; do
        with_deadline systemctl try-restart $helper.service >/dev/null 2>&1 || true
      done
      if [ -n "$2" ]; then action=restart; else action=start; fi
      old=$(systemctl show -P InvocationID ${UNIT}) || true
      with_deadline deb-systemd-invoke "$action" ${UNIT} >/dev/null || true
      # That skips a disabled unit unless it is active, and an intruder can claim to be starting or stopping.
      if [ -n "$old" ] && [ "$(systemctl show -P InvocationID ${UNIT})" = "$old" ]; then
        with_deadline deb-systemd-invoke try-restart ${UNIT} >/dev/null || true
      fi
      if [ "$(systemctl is-active ${UNIT})" = deactivating ]; then
        with_deadline systemctl restart ${UNIT} >/dev/null || true
      fi
      # What 'agent install' wrote for an earlier version may have holes that this one closes.
      if [ "$1" = configure ]; then
        agent install --refresh >/dev/null || echo "Warning: fix that, then run: sudo agent install --refresh" >&2
      fi
      if [ "$1" = configure ] && [ -z "$2" ]; then
        if [ "\${SUDO_USER:-root}" != root ] && usermod -aG ${SERVICE_NAME} -- "$SUDO_USER"; then
          echo "Added $SUDO_USER to the group ${SERVICE_NAME}, whose members can use the agent."
          command -v sg >/dev/null || echo "Log in again for that to take effect, or run 'agent' with sudo until then."
        fi
        echo "Next: run 'agent network create home' on your first machine, and 'agent join' on the others."
        echo "To set up service names, Nix and container engines: sudo agent install"
      fi
      if [ $reloaded = no ]; then
        echo "${SERVICE_NAME}: systemd did not reload its units, so the agent does not have this version's sandbox." >&2
        echo "Free up space in /run, then run: sudo dpkg --configure ${SERVICE_NAME}" >&2
        exit 1
      fi
    fi
    ;;
esac
`,
  prerm: `#!/bin/sh
set -e

[ "$1" = remove ] || exit 0
record="\${DPKG_ROOT:-}/var/lib/${SERVICE_NAME}-install"

${WITH_DEADLINE}

undo() {
  [ -d "$record" ] || grep -qsF '${MARK}' ${Object.values(MARKED_FILES).flat().join(' ')} || return 0
  said=$(agent uninstall "$@") || return
  echo "$said" | sed '/^Nothing to remove/d; /^Kept: /d; /^To remove them as well: /d; /^$/d'
}

if [ -z "\${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; then
  # Other programs must stop trusting the agent's ports before those are released.
  if ! undo --nix --containers --dns; then
    echo "${SERVICE_NAME}: not removed, because Nix or a container engine may still trust its ports, which any user could then take." >&2
    echo "Fix the error above, and remove the package again." >&2
    exit 1
  fi
  # Apps and volumes go to the other members while the agent still runs.
  with_deadline systemctl stop ${DRAIN_UNIT} >/dev/null 2>&1 || true
  # Before the other parts, or a compromised agent could keep those busy.
  with_deadline deb-systemd-invoke stop ${UNITS} >/dev/null || true
  for part in run volumes vpn; do
    undo --$part || echo "Warning: the setup for --$part is left. To remove it, fix that, then install and remove the package again." >&2
  done
elif [ -d "$record" ]; then
  echo "Warning: remove the undernet settings from /etc/nix, /etc/containers and /etc/containerd yourself. Any user can take the ports that they name." >&2
fi
`,
  postrm: `#!/bin/sh
set -e

${END_ACCOUNT}

${PAST_FUSE}

if [ "$1" = remove ] && [ -z "\${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; then
  systemctl --system daemon-reload >/dev/null || true
fi

# The units' names, the users and the state then belong to that installation.
if [ "$1" = purge ] && ${IS_TAKEN_OVER}; then
  echo "${SERVICE_NAME}: the agent that 'agent install' has installed since stays, with its state. To remove it: sudo agent uninstall --purge" >&2
  echo "Warning: dpkg has deleted ${SERVICE_CONFIG}. If you had changed it, restore it before the agent restarts." >&2
elif [ "$1" = purge ]; then
  refuse_disks "\${DPKG_ROOT:-}/var/lib/${SERVICE_NAME}"
  if command -v deb-systemd-helper >/dev/null; then
    deb-systemd-helper purge ${UNITS} >/dev/null || true
    deb-systemd-helper unmask ${UNITS} >/dev/null || true
  fi
  users=${SERVICE_NAME}
  # Ours has the home /, or the state directory if an earlier version created it. Only root can change that.
  if grep -s '^${SERVICE_NAME}:' "\${DPKG_ROOT:-}/etc/passwd" | grep -Eqv ':/(var/lib/${SERVICE_NAME})?:[^:]*$'; then
    echo "${SERVICE_NAME}: the user ${SERVICE_NAME} stays, because it has a home directory. To remove it: sudo userdel ${SERVICE_NAME}" >&2
    users=
  elif [ -z "\${DPKG_ROOT:-}" ]; then
    end_account ${SERVICE_NAME}
  fi
  # Purging also deletes the node's key.
  remove_trees "\${DPKG_ROOT:-}/var/lib/${SERVICE_NAME}" "\${DPKG_ROOT:-}/var/cache/${SERVICE_NAME}" "\${DPKG_ROOT:-}/run/${SERVICE_NAME}"
  # And the volumes that 'agent uninstall --run' kept.
  record="\${DPKG_ROOT:-}/var/lib/${SERVICE_NAME}-install"
  if grep -qs '"${RUN_USER}"' "$record/manifest.json"; then
    [ -n "\${DPKG_ROOT:-}" ] || end_account ${RUN_USER}
    refuse_disks "\${DPKG_ROOT:-}${RUN_HOME}"
    remove_trees "\${DPKG_ROOT:-}${RUN_HOME}"
    # Until the home was gone, mail could start a program through its .forward.
    [ -n "\${DPKG_ROOT:-}" ] || end_account ${RUN_USER}
    rm -rf --one-file-system "$record"
    users="$users ${RUN_USER}"
  fi
  # And those that 'agent uninstall --volumes' kept. The directory may be a link to another disk.
  images="\${DPKG_ROOT:-}${VOLUMES_IMAGES}"
  if [ -d "$images" ]; then
    find "$images/" -maxdepth 1 -regextype posix-extended -regex '.*/([0-9a-f]{32}[.](img|new)|podman[.]txt)' -delete
    [ ! -L "$images" ] || [ -n "\${DPKG_ROOT:-}" ] || rmdir "$(readlink -f "$images")" 2>/dev/null || true
    rm -rf --one-file-system "$images"
  fi
  # And the files that 'agent uninstall --vpn' and '--nix' kept.
  rm -f "\${DPKG_ROOT:-}${ALLOW_FILE}" "\${DPKG_ROOT:-}${HIDDEN_DAEMON_FILE}"
  if grep -qs -e '"${ALLOW_FILE}"' -e '"${HIDDEN_DAEMON_FILE}"' "$record/manifest.json"; then rm -rf "$record"; fi
  # The users' directories are gone. Exit status 6 means not found: userdel may already have removed the group.
  for user in $users; do
    for program in userdel groupdel; do
      said=$("$program" \${DPKG_ROOT:+--prefix "$DPKG_ROOT"} "$user" 2>&1) || [ $? -eq 6 ] || echo "$said" >&2
    done
  done
fi
`,
}
