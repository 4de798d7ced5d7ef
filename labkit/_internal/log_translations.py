"""Translations of the parts of a server log that labkit parses, from PostgreSQL's catalogues (src/backend/po)."""

_TRANSLATED_LABELS = {
    "LOG": "СООБЩЕНИЕ|ჟურნალი|로그|LOGG|ЗАПИСУВАННЯ|日志",
    "ERROR": "ОШИБКА|FEHLER|ERREUR|ERRORE|შეცდომა|오류|FEL|ПОМИЛКА|错误",
    "FATAL": "ВАЖНО|FATALE|ფატალური|치명적오류|FATALT|ФАТАЛЬНО|致命错误",
    "PANIC": "ПАНИКА|PANIK|PANICO|პანიკა|손상|ПАНІКА|比致命错误还过分的错误",
    "WARNING": "ПРЕДУПРЕЖДЕНИЕ|WARNUNG|ATTENTION|ATTENZIONE|გაფრთხილება|경고|VARNING|ПОПЕРЕДЖЕННЯ|警告",
    "NOTICE": "ЗАМЕЧАНИЕ|HINWEIS|NOTIFICA|알림|NOTIS|ПОВІДОМЛЕННЯ|注意",
    "INFO": "ИНФОРМАЦИЯ|ინფორმაცია|정보|ІНФОРМАЦІЯ|信息",
    "DEBUG": "ОТЛАДКА|გამართვა|디버그|НАЛАГОДЖЕННЯ|调试",
    "DETAIL": "ПОДРОБНОСТИ|DETALLE|DÉTAIL|DETTAGLI|詳細|დეტალები|상세정보|DETALJ|ВІДОМОСТІ|详细信息",
    "HINT": "ПОДСКАЗКА|TIPP|ASTUCE|SUGGERIMENTO|ヒント|მინიშნება|힌트|TIPS|УКАЗІВКА|提示",
    "QUERY": "ЗАПРОС|ANFRAGE|CONSULTA|REQUÊTE|問い合わせ|მოთხოვნა|쿼리|FRÅGA|ЗАПИТ|查询",
    "CONTEXT": "КОНТЕКСТ|ZUSAMMENHANG|CONTEXTO|CONTEXTE|CONTESTO|文脈|კონტექსტი|내용|KONTEXT|上下文",
    "LOCATION": "ПОЛОЖЕНИЕ|ORT|UBICACIÓN|EMPLACEMENT|POSIZIONE|場所|მდებარეობა|위치|PLATS|РОЗТАШУВАННЯ|位置",
    "STATEMENT": "ОПЕРАТОР|ANWEISUNG|SENTENCIA|INSTRUCTION|ISTRUZIONE|文|ოპერატორი|명령 구문|SATS|ІНСТРУКЦІЯ|语句",
    "BACKTRACE": "СТЕК|PILE D'APPEL|バックトレース|სტეკი|역추적|ВІДСТЕЖУВАТИ",
}
ENGLISH_LABELS = {word: label for label, words in _TRANSLATED_LABELS.items() for word in words.split("|")}
"""The English name of each translated severity and field. Georgian has one word for WARNING and NOTICE."""

RECEIVED_REPLICATION_COMMAND = (
    "received replication command: ",
    "получена команда репликации: ",
    "Replikationsbefehl empfangen: ",
    "se recibió orden de replicación: ",
    "commande de réplication reçu : ",
    "ricevuto comando di replica: ",
    "レプリケーションコマンドを受信しました: ",
    "მიღებულია რეპლიკაციის ბრძანება: ",
    "수신된 복제 명령: ",
    "tog emot replikeringskommando: ",
    "отримано команду реплікації: ",
    "收到的复制命令：",
)

LOG_REDIRECTED = (
    "redirecting log output to logging collector",
    "передача вывода в протокол процессу сбора протоколов",
    "Logausgabe wird an Logsammelprozess umgeleitet",
    "redirigiendo la salida del registro al proceso recolector de registro",
    "redirection des traces vers le processus de récupération des traces",
    "redirezione dell'output ti log al processo di raccolta dei log",
    "ログ出力をログ収集プロセスにリダイレクトしています",
    "ჟურნალის გამოტანის გადამისამართება ჟურნალის შემგროვებლის პროცესისკენ",
    "서버 로그를 로그 수집 프로세스로 보냅니다.",
    "omdirigerar loggutmatning till logginsamlingsprocess",
    "переспрямовування виводу в протокол прочесу збирача протоколів",
    "日志输出重定向到日志收集进程",
    "ending log output to stderr",
    "завершение вывода в stderr",
    "Logausgabe nach stderr endet",
    "terminando la salida de registro a stderr",
    "arrêt des traces sur stderr",
    "terminazione dell'output del log su stderr",
    "標準エラー出力へのログ出力を終了しています",
    "ჟურნალის stderr-ზე გამოტანის დასრულება",
    "stderr 쪽 로그 출력을 중지합니다.",
    "avslutar loggutmatning till stderr",
    "завершення запису виводу Stderr",
    "终止日志输出到标准错误输出设备",
)
