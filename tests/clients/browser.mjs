// The browser of the drivers that need one.
import { execSync } from 'node:child_process'
import { chromium } from 'playwright-core'

/** Starts a Chromium that reaches only loopback, also by the names `*.test`. Playwright kills it when this process exits. */
export const launch = options =>
  chromium.launch({
    executablePath: execSync('command -v chromium || command -v chromium-browser || command -v google-chrome').toString().trim(),
    chromiumSandbox: process.getuid() !== 0,
    args: ['--disable-background-networking', '--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'],
    ...options,
  })
