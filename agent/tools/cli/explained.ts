/** Turns an error into a message for the user: what happened, and what to do next. */
import { AgentError, type AgentErrorCode, reasonOf } from '../../base/error.ts'

export type Explained = { code: AgentErrorCode; message: string; next?: string | undefined }

/** The user can fix file system errors. Any other unexpected error is a bug, so it comes with a stack trace. */
export function explained(error: unknown): Explained {
  if (error instanceof AgentError) return { code: error.code, message: error.message, next: error.next }
  const { code, syscall, path } = error as NodeJS.ErrnoException
  if (syscall !== undefined && code !== undefined) {
    const message = path === undefined ? reasonOf(error) : `${path}: ${SYSTEM_ERRORS[code]?.says ?? reasonOf(error)}`
    return { code: SYSTEM_ERRORS[code]?.code ?? 'failed', message, next: SYSTEM_ERRORS[code]?.next }
  }
  const where = error instanceof Error ? (error.stack ?? '').split('\n').slice(1, 6).join('\n') : ''
  return {
    code: 'failed',
    message: `${reasonOf(error)}\n${where}`.trimEnd(),
    next: 'This is a bug in the agent: please report it and include these lines.',
  }
}

const SYSTEM_ERRORS: Record<string, { code: AgentErrorCode; says: string; next?: string }> = {
  ENOENT: { code: 'not-found', says: 'no such file or directory', next: 'Check the path.' },
  EACCES: {
    code: 'not-allowed',
    says: 'permission denied',
    next: 'Check its permissions, or run the command as its owner.',
  },
  EPERM: {
    code: 'not-allowed',
    says: 'permission denied',
    next: 'Check its permissions, or run the command as its owner.',
  },
  EROFS: { code: 'not-allowed', says: 'the file system is read-only', next: 'Choose another directory.' },
  ENOSPC: { code: 'limit', says: 'the disk is full', next: 'Free some space and run the command again.' },
  EDQUOT: { code: 'limit', says: 'the disk quota is used up', next: 'Free some space and run the command again.' },
  EISDIR: { code: 'usage', says: 'it is a directory' },
  ENOTDIR: { code: 'usage', says: 'part of the path is not a directory' },
}
