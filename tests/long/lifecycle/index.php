<?php

declare(strict_types=1);

echo implode(' ', ['@CODE@', getenv('SETTING'), getenv('TOKEN'), gethostname()]);
