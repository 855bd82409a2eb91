/**
 * What runs `agent drain` at a planned stop. `agent install --run` writes these files, and the NixOS module has the same. Neither unit depends on the
 * agent's, so a restart of the agent stops no app.
 *
 * The commands run as root, for the same reason as the agent's ExecReload. A failure must not keep the machine from going down.
 */

export const DRAIN_UNIT = 'undernet-drain.service'
export const SLEEP_UNIT = 'undernet-sleep.service'
/** The path is below /etc. */
export const PRE_DOWN_SCRIPT = 'NetworkManager/dispatcher.d/pre-down.d/undernet'

/** Does its work when it stops. At a poweroff, that comes before the stop of all that it starts after, Podman's user included. */
export function drainUnit(agent: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: hand apps and volumes over at a poweroff',
    'After=undernet.service network.target network-online.target',
    '',
    '[Service]',
    'Type=oneshot',
    'RemainAfterExit=yes',
    `ExecStart=-${agent} drain --end`,
    `ExecStop=-${agent} drain`,
    'TimeoutSec=5min',
  ]
}

/** Is active while the machine sleeps. Jobs only pause, since a stop would end them for good. */
export function sleepUnit(agent: string): string[] {
  return [
    '[Unit]',
    'Description=undernet agent: hand apps and volumes over before sleep',
    'Before=sleep.target',
    'StopWhenUnneeded=yes',
    '',
    '[Service]',
    'Type=oneshot',
    'RemainAfterExit=yes',
    `ExecStart=-${agent} drain --keep jobs`,
    '# Also after a timeout.',
    `ExecStopPost=-${agent} drain --end`,
    'TimeoutSec=2min',
  ]
}

/** NetworkManager disconnects as soon as logind announces sleep, which is before any unit starts. It waits for this script first. */
export function preDownScript(agent: string): string[] {
  return [
    '#!/bin/sh',
    '# Lets the undernet agent hand its apps over while the network is still up.',
    'logind="org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager"',
    '[ "$(busctl get-property $logind PreparingForSleep)" = "b true" ] || exit 0',
    `timeout 120 ${agent} drain --keep jobs`,
    '# If the machine has woken meanwhile, nothing else would end the drain.',
    `[ "$(busctl get-property $logind PreparingForSleep)" = "b true" ] || ${agent} drain --end`,
  ]
}
