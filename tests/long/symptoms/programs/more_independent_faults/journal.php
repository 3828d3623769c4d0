<?php
if (file_exists(__DIR__ . '/.maintenance')) {
    header('Retry-After: 600', true, 503);
    exit('Down for maintenance.');
}
echo 'Journal';
